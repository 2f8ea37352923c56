"""A real S3 server on loopback: SeaweedFS from conda-forge, installed into ``.venv`` with ``micromamba``.

A test may kill it and restart it on the same data. To uninstall it, delete its directory.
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
#: Arbitrary credentials, valid only on this server.
ACCESS, SECRET = "tests", "not/a+secret"
_INSTALL_TIMEOUT_S = 300
_START_TIMEOUT_S = 120


class CannotInstall(Exception):
    """SeaweedFS cannot be installed or used. The message gives the reason in one line."""


def install() -> Path:
    """Return the path of the program, downloading it if necessary (about 60 MB, or 200 MB unpacked).

    Raises:
        CannotInstall: micromamba, the network or a package for this platform is unavailable, or faketime is active.
    """
    if "FAKETIME" in os.environ:
        raise CannotInstall("S3 rejects requests with a skewed clock, and faketime does not affect SeaweedFS")
    program = Path(shutil.which("weed") or DIRECTORY / "bin" / "weed")
    if program.exists():
        return program
    if shutil.which("micromamba") is None:
        raise CannotInstall("micromamba is needed to install SeaweedFS from conda-forge")
    print("· fetching SeaweedFS into .venv", file=sys.stderr, flush=True)
    staging = DIRECTORY.with_name(f"{DIRECTORY.name}.{os.getpid()}")
    command = ["micromamba", "create", "-y", "-q", "-p", str(staging), "-c", "conda-forge", "seaweedfs"]
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=_INSTALL_TIMEOUT_S)
        if result.returncode:
            output = (result.stderr or result.stdout).strip().splitlines() or ["no reason given"]
            raise CannotInstall(f"micromamba: {output[-1]}")
        if not program.exists():
            staging.rename(DIRECTORY)
    except subprocess.TimeoutExpired as error:
        raise CannotInstall("micromamba timed out") from error
    finally:
        shutil.rmtree(staging, ignore_errors=True)
    return program


class S3Server:
    """One server with one bucket, stored under the test's directory."""

    def __init__(self, directory: Path) -> None:
        self._program = install()
        self._directory = directory / "seaweedfs"
        self._directory.mkdir()
        self._ports = {name: free_port() for name in ("master", "volume", "filer", "s3")}
        self._grpc_ports = {name: free_port() for name in self._ports}
        self._process: subprocess.Popen[bytes] | None = None
        identity = {
            "name": "tests",
            "credentials": [{"accessKey": ACCESS, "secretKey": SECRET}],
            "actions": ["Admin", "Read", "Write", "List", "Tagging"],
        }
        (self._directory / "s3.json").write_text(json.dumps({"identities": [identity]}))

    @property
    def endpoint(self) -> str:
        return f"http://127.0.0.1:{self._ports['s3']}"

    @property
    def address(self) -> str:
        """The ``storage-address`` of the bucket."""
        return f"s3://{ACCESS}:{SECRET}@us-east-1/{BUCKET}?endpoint={self.endpoint}"

    def start(self) -> None:
        """Start the server and wait until the bucket exists."""
        ports = [f"-{name}.port={port}" for name, port in self._ports.items()]
        ports += [f"-{name}.port.grpc={port}" for name, port in self._grpc_ports.items()]
        with (self._directory / "log").open("ab") as log:
            self._process = subprocess.Popen(
                [
                    str(self._program), "server", f"-dir={self._directory}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1",
                    *ports, "-s3", f"-s3.config={self._directory / 's3.json'}", "-volume.max=20",
                    "-master.volumeSizeLimitMB=1024", "-master.telemetry=false", "-s3.port.iceberg=0",
                ],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self._directory, env={"PATH": os.environ["PATH"]},
            )  # fmt: skip
        deadline_s = time.monotonic() + _START_TIMEOUT_S
        while not self._create_bucket():
            if self._process.poll() is not None or time.monotonic() > deadline_s:
                raise RuntimeError(f"SeaweedFS did not start: {(self._directory / 'log').read_text()[-2000:]}")
            time.sleep(0.2)
        wait_for_tcp(self._ports["s3"], self._process, seconds=_START_TIMEOUT_S)

    def _create_bucket(self) -> bool:
        command = f"s3.bucket.create -name {BUCKET}\n"
        master, filer = (f"127.0.0.1:{self._ports[name]}.{self._grpc_ports[name]}" for name in ("master", "filer"))
        result = subprocess.run(
            [str(self._program), "shell", f"-master={master}", f"-filer={filer}"],
            input=command, capture_output=True, text=True,
            env={"PATH": os.environ["PATH"], "HOME": str(self._directory)}, timeout=_START_TIMEOUT_S,
        )  # fmt: skip
        return "create bucket" in result.stdout or "exist" in result.stdout + result.stderr

    @contextlib.contextmanager
    def webdav(self) -> Iterator[str]:
        """Serve the same files over WebDAV until the block exits, and yield the ``storage-address``."""
        port, filer = free_port(), f"127.0.0.1:{self._ports['filer']}.{self._grpc_ports['filer']}"
        options = [f"-filer={filer}", f"-port={port}", "-ip.bind=127.0.0.1", f"-cacheDir={self._directory}"]
        with running([str(self._program), "webdav", *options]) as process:
            wait_for_tcp(port, process, seconds=_START_TIMEOUT_S)
            yield f"http://127.0.0.1:{port}/dav"

    def kill(self) -> None:
        """Kill the server without a clean shutdown."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None


if __name__ == "__main__":
    try:
        print(install())
    except CannotInstall as error:
        sys.exit(f"cannot install SeaweedFS: {error}")
