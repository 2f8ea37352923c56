"""A real S3 server on loopback: SeaweedFS of conda-forge, installed into ``.venv`` by ``micromamba``.

A test may kill it in the middle and start it again on the same data. To be rid of the program, remove the folder.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from tests.support.ports import free_port
from tests.support.processes import running, wait_for_tcp

DIRECTORY = Path(__file__).parents[2] / ".venv" / "seaweedfs"
BUCKET = "mail"
#: Any will do: it is this server's own.
ACCESS, SECRET = "tests", "not/a+secret"
_INSTALL_TIMEOUT_S = 300
_START_S = 120


class CannotInstall(Exception):
    """The server cannot be had here, or not today; the text says why in one line."""


def install() -> Path:
    """Return the program, fetched unless it is there: some 60 MB, 200 MB unpacked.

    Raises:
        CannotInstall: No micromamba, no network, or no such package for this machine; or no clock that it would accept.
    """
    if "FAKETIME" in os.environ:
        raise CannotInstall("S3 refuses requests of another day than its own, and faketime does not reach it")
    program = Path(shutil.which("weed") or DIRECTORY / "bin" / "weed")
    if program.exists():
        return program
    if shutil.which("micromamba") is None:
        raise CannotInstall("no micromamba here, which installs SeaweedFS from conda-forge")
    print("· fetching SeaweedFS into .venv", file=sys.stderr, flush=True)
    half = DIRECTORY.with_name(f"{DIRECTORY.name}.{os.getpid()}")
    command = ["micromamba", "create", "-y", "-q", "-p", str(half), "-c", "conda-forge", "seaweedfs"]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=_INSTALL_TIMEOUT_S)
        if done.returncode:
            said = (done.stderr or done.stdout).strip().splitlines() or ["no reason given"]
            raise CannotInstall(f"micromamba: {said[-1]}")
        if not program.exists():
            half.rename(DIRECTORY)
    except subprocess.TimeoutExpired as error:
        raise CannotInstall("micromamba takes too long") from error
    finally:
        shutil.rmtree(half, ignore_errors=True)
    return program


class S3Server:
    """One server with one bucket, in a folder of the test's."""

    def __init__(self, directory: Path) -> None:
        self._program = install()
        self._directory = directory / "seaweedfs"
        self._directory.mkdir()
        self._ports = {name: free_port() for name in ("master", "volume", "filer", "s3")}
        self._inner_ports = {name: free_port() for name in self._ports}
        self._process: subprocess.Popen[bytes] | None = None
        identity = {
            "name": "tests",
            "credentials": [{"accessKey": ACCESS, "secretKey": SECRET}],
            "actions": ["Admin", "Read", "Write", "List", "Tagging"],
        }
        (self._directory / "s3.json").write_text(json.dumps({"identities": [identity]}))

    @property
    def endpoint(self) -> str:
        """Its URL."""
        return f"http://127.0.0.1:{self._ports['s3']}"

    @property
    def address(self) -> str:
        """Its ``storage-address``."""
        return f"s3://{ACCESS}:{SECRET}@us-east-1/{BUCKET}?endpoint={self.endpoint}"

    def start(self) -> None:
        """Run, and return once the bucket is there."""
        ports = [f"-{name}.port={port}" for name, port in self._ports.items()]
        ports += [f"-{name}.port.grpc={port}" for name, port in self._inner_ports.items()]
        with (self._directory / "log").open("ab") as log:
            self._process = subprocess.Popen(
                [
                    str(self._program), "server", f"-dir={self._directory}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1",
                    *ports, "-s3", f"-s3.config={self._directory / 's3.json'}", "-volume.max=20",
                    "-master.volumeSizeLimitMB=1024", "-master.telemetry=false", "-s3.port.iceberg=0",
                ],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self._directory, env={"PATH": os.environ["PATH"]},
            )  # fmt: skip
        deadline_s = time.monotonic() + _START_S
        while not self._make_bucket():
            if self._process.poll() is not None or time.monotonic() > deadline_s:
                raise RuntimeError(f"SeaweedFS does not start: {(self._directory / 'log').read_text()[-2000:]}")
            time.sleep(0.2)
        wait_for_tcp(self._ports["s3"], self._process, seconds=_START_S)

    def _make_bucket(self) -> bool:
        command = f"s3.bucket.create -name {BUCKET}\n"
        master, filer = (f"127.0.0.1:{self._ports[name]}.{self._inner_ports[name]}" for name in ("master", "filer"))
        done = subprocess.run(
            [str(self._program), "shell", f"-master={master}", f"-filer={filer}"],
            input=command, capture_output=True, text=True,
            env={"PATH": os.environ["PATH"], "HOME": str(self._directory)}, timeout=_START_S,
        )  # fmt: skip
        return "create bucket" in done.stdout or "exist" in done.stdout + done.stderr

    @contextlib.contextmanager
    def webdav(self) -> Iterator[str]:
        """Serve the same files by WebDAV while the block lasts; hand out the ``storage-address``."""
        port, filer = free_port(), f"127.0.0.1:{self._ports['filer']}.{self._inner_ports['filer']}"
        options = [f"-filer={filer}", f"-port={port}", "-ip.bind=127.0.0.1", f"-cacheDir={self._directory}"]
        with running([str(self._program), "webdav", *options]) as process:
            wait_for_tcp(port, process, seconds=_START_S)
            yield f"http://127.0.0.1:{port}/dav"

    def kill(self) -> None:
        """End it as a power cut would."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None


if __name__ == "__main__":
    try:
        print(install())
    except CannotInstall as error:
        sys.exit(f"cannot install SeaweedFS: {error}")
