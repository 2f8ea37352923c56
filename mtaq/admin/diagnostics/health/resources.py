"""The files that a process depends on: certificates, disks and the store directory.

A container may have files that the others lack, so each supervisor inspects its own on request. The console has no
control socket, and leaves a description of its certificate in ``run-directory``.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import time
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

from mtaq.admin.diagnostics.certificates import CertificateInfo, read_certificates
from mtaq.admin.diagnostics.directories import nearest_existing_path
from mtaq.broker.address import EmbeddedAddress, parse_addresses
from mtaq.config import Settings
from mtaq.model.errors import MtaqError
from mtaq.runtime.ipc.control_socket import send_control_request
from mtaq.runtime.ipc.run_directory import find_supervisors
from mtaq.storage import catalogue
from mtaq.storage.content.store import open_message_store
from mtaq.storage.sqlite.disk_space import DiskSpace, measure_disk_space

#: A running console renews its description at least twice in this time.
_CONSOLE_REPORT_TTL_S = 120.0


class Disk(NamedTuple):
    """The file system that contains *directory*. *key* is the configuration key that sets the directory."""

    key: str
    directory: Path
    space: DiskSpace
    size_bytes: int


@dataclass(frozen=True)
class Resources:
    """The state of one process's files. *store_error* says why a store directory cannot be read."""

    certificates: Sequence[CertificateInfo] = ()
    disks: Sequence[Disk] = ()
    store_error: str = ""

    def to_json(self) -> dict[str, Any]:
        """Return the form that other processes receive."""
        return {
            "certificates": [
                each._asdict() | {"expires_at": each.expires_at.isoformat()} for each in self.certificates
            ],
            "disks": [disk._asdict() | {"directory": str(disk.directory)} for disk in self.disks],
            "store_error": self.store_error,
        }

    @classmethod
    def from_json(cls, content: dict[str, Any]) -> Resources:
        """Reverse ``to_json``. Raises ``KeyError``, ``TypeError`` or ``ValueError`` for any other content."""
        certificates = [
            CertificateInfo(**each | {"expires_at": datetime.fromisoformat(each["expires_at"])})
            for each in content["certificates"]
        ]
        disks = [
            Disk(**each | {"directory": Path(each["directory"]), "space": DiskSpace(*each["space"])})
            for each in content["disks"]
        ]
        return cls(certificates, disks, content["store_error"])


def read_resources(settings: Settings) -> Resources:
    """Inspect the files that *settings* name, as this process sees them. Blocks."""
    return Resources(list(read_certificates(settings)), measure_disks(settings), _probe_store_directory(settings))


async def query_resources(run_directory: Path, timeout_s: float) -> list[Resources | None]:
    """Return each supervisor's resources, or ``None`` if it gives no answer. Older releases are left out."""

    async def query(socket: Path) -> dict[str, Any] | None:
        with contextlib.suppress(OSError):
            return await asyncio.wait_for(send_control_request(socket, command="resources"), timeout_s)
        return None

    try:
        replies = await asyncio.gather(*(query(supervisor.socket) for supervisor in find_supervisors(run_directory)))
    except OSError:  # they belong to another user
        return []
    reports: list[Resources | None] = []
    for reply in replies:
        with contextlib.suppress(KeyError, TypeError, ValueError):
            reports.append(None if reply is None else Resources.from_json(reply))
    return reports


def publish_console_certificates(settings: Settings) -> None:
    """Describe the console's certificate, if it has one, to the other processes."""
    if path := settings.console.www_certificate:
        resources = Resources([certificate for certificate in read_certificates(settings) if certificate.path == path])
        with contextlib.suppress(OSError):
            write_json(Path(settings.process.run_directory, catalogue.CONSOLE_CERTIFICATE), resources.to_json())


def read_console_certificates(run_directory: Path) -> Sequence[CertificateInfo]:
    """Return the certificate of a console that is running, or was a moment ago."""
    path = run_directory / catalogue.CONSOLE_CERTIFICATE
    with contextlib.suppress(OSError, KeyError, TypeError, ValueError):
        if time.time() - path.stat().st_mtime < _CONSOLE_REPORT_TTL_S:
            return Resources.from_json(json.loads(path.read_bytes())).certificates
    return ()


def write_json(path: Path, content: object) -> None:
    """Replace a file that has only one writer. After an ``OSError``, the file is unchanged."""
    temp_path = path.with_name(f"{path.name}.tmp")
    try:
        temp_path.write_text(json.dumps(content))
        temp_path.replace(path)
    finally:
        temp_path.unlink(missing_ok=True)


def find_embedded_queue_directory(settings: Settings) -> Path | None:
    """Return the directory of the embedded queue, or ``None`` for RabbitMQ."""
    address = parse_addresses(",".join(settings.queues.rabbitmq_address))
    return address.path if isinstance(address, EmbeddedAddress) else None


def measure_disks(settings: Settings) -> list[Disk]:
    """Measure the file systems of the data directory, the embedded queue and a local message store, once each."""
    storage_address = settings.storage.storage_address
    directories = {
        "data-directory": Path(settings.process.data_directory),
        "rabbitmq-address": find_embedded_queue_directory(settings),
        "storage-address": Path(storage_address.location)
        if storage_address is not None and storage_address.kind == "dir"
        else None,
    }
    disks: dict[int, Disk] = {}
    for key, directory in directories.items():
        if directory is not None:
            with contextlib.suppress(OSError):
                path = nearest_existing_path(directory.absolute())
                disk = Disk(key, directory, measure_disk_space(path), shutil.disk_usage(path).total)
                disks.setdefault(path.stat().st_dev, disk)
    return list(disks.values())


def _probe_store_directory(settings: Settings) -> str:
    address = settings.storage.storage_address
    if address is None or address.kind != "dir":
        return ""
    try:
        store = open_message_store(settings.storage)
        assert store is not None, "storage-address is set"
        store.read_id()
    except (MtaqError, OSError) as error:
        return str(error)
    return ""
