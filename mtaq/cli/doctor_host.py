"""Part of ``mtaq doctor``: the processes, their disk, certificates and clock."""

from __future__ import annotations

import ctypes
import ssl
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

from mtaq.broker.address import EmbeddedAddress, parse_addresses
from mtaq.broker.disk_space import look_at_disk
from mtaq.cli.run import ROLES
from mtaq.cli.symptom import Symptom
from mtaq.config import Settings
from mtaq.deliver.certificate import read_names
from mtaq.diagnostics.directories import find_directory_problems
from mtaq.model.errors import ConfigError
from mtaq.model.times import parse_time, utc_now
from mtaq.net.certificates import tls_options
from mtaq.net.control_socket import ask

#: A certificate that ends so soon was not renewed when it should have been.
ENDS_SOON = timedelta(days=14)
#: Of adjtimex(2): the clock is not synchronised.
_TIME_ERROR = 5


async def examine_instance(settings: Settings) -> AsyncIterator[Symptom]:
    """Ask each supervisor whether it is there."""
    folder = Path(settings.process.run_directory)
    for problem in find_directory_problems(settings):
        yield Symptom("wrong", problem, "mtaq config show run-directory")
    running = []
    for verb in ROLES:
        if (folder / f"{verb}.sock").exists():
            try:
                answer = await ask(folder / f"{verb}.sock", show="connections")
            except PermissionError:
                yield Symptom("warning", f"{folder} belongs to another user", "sudo mtaq doctor")
            except OSError:
                continue  # a socket that an instance left when it was killed
            else:
                running.append(verb)
                for process in answer.get("silent", ()):
                    yield Symptom("wrong", f"{process} gives no answer", "mtaq status")
    if running:
        yield Symptom("right", f"`mtaq {'` and `mtaq '.join(running)}` {'runs' if len(running) == 1 else 'run'}")
    else:
        yield Symptom("warning", f"nothing runs in {folder}", "mtaq run")


async def examine_certificates(settings: Settings) -> AsyncIterator[Symptom]:
    """Load each certificate as a port does, and look at its end."""
    ports = (*settings.listen.smtp_port, *settings.listen.smtp_secure_port)
    options = {tls for port in ports if (tls := tls_options(settings.receive(port))) is not None}
    if not options:
        yield Symptom("warning", "no port has a certificate, so all mail comes in readable", "mtaq help config")
    for tls in sorted(options, key=lambda tls: str(tls.certificate)):
        try:
            tls.load()
            ends = _end_of(tls.certificate)
        except (ConfigError, OSError, ValueError) as error:
            yield Symptom("wrong", str(error), f"openssl x509 -in {tls.certificate} -noout -subject -dates")
            continue
        left = None if ends is None else ends - utc_now()
        if left is None or left > ENDS_SOON:
            yield Symptom("right", f"{tls.certificate} is good" + (f" until {ends:%Y-%m-%d}" if ends else ""))
        else:
            mark, verb = ("warning", "ends") if left > timedelta() else ("wrong", "ended")
            cure = "certbot renew   # or however it is renewed here; mtaq takes the new file by itself"
            yield Symptom("wrong" if mark == "wrong" else "warning", f"{tls.certificate} {verb} on {ends}", cure)


def _end_of(certificate: Path) -> datetime | None:
    text = certificate.read_text()
    first = text[text.index(ssl.PEM_HEADER) : text.index(ssl.PEM_FOOTER) + len(ssl.PEM_FOOTER)]
    names = read_names(ssl.PEM_cert_to_DER_cert(first))
    return None if names is None else parse_time(names.not_after).astimezone(UTC)


async def examine_disk(settings: Settings) -> AsyncIterator[Symptom]:
    """Look at the disks of journal and queue."""
    folders = {"data-directory": Path(settings.process.data_directory)}
    address = parse_addresses(",".join(settings.queues.rabbitmq_address))
    if isinstance(address, EmbeddedAddress):
        folders["rabbitmq-address"] = address.path
    for key, folder in folders.items():
        there = next(path for path in (folder, *folder.parents) if path.exists())
        space = look_at_disk(there)
        free = f"{space.free_bytes / 1e9:.1f} GB are free for {folder} ({key})"
        if space.is_short:
            text = f"{free}: new mail is refused when {space.reserve_bytes / 1e9:.1f} GB are left"
            yield Symptom("wrong", text, f"du -xh {there} | sort -h | tail")
        else:
            yield Symptom("right", free)


async def examine_clock(settings: Settings) -> AsyncIterator[Symptom]:
    """Ask the kernel whether the clock is synchronised: signatures and retries rest on it."""
    try:
        state = ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(512))  # all zero: changes nothing
    except AttributeError:
        state = -1
    if state == _TIME_ERROR:
        text = f"the clock is not synchronised; it shows {utc_now():%Y-%m-%d %H:%M:%S} UTC"
        yield Symptom("warning", text, "timedatectl set-ntp true   # or start chrony")
    elif state >= 0:
        yield Symptom("right", "the clock is synchronised")
    else:
        yield Symptom("warning", "the kernel does not say whether the clock is right", "date -u")
