"""Exim as a receiving server.

Debian's Exim conflicts with Postfix, so its package is unpacked into ``.venv`` instead of being installed. The binary
insists on a user named ``Debian-exim``; nss_wrapper supplies one without changing the system.
"""

from __future__ import annotations

import glob
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.benchmarks.peers import end, wait_listening
from tests.support.ports import free_port

PROGRAM = Path(__file__).parents[2] / ".venv" / "exim4"

_PACKAGE = "exim4-daemon-light"
_NOBODY = 65534
_MAIN = """\
primary_hostname = exim.test
spool_directory = {directory}/spool
log_file_path = {directory}/spool/%slog
keep_environment =
tls_advertise_hosts =
host_lookup =
rfc1413_hosts =
smtp_accept_max = 0
queue_only
log_selector = +received_recipients
"""


def install() -> Path:
    """Download and unpack Exim unless it is there, and return its path."""
    if not PROGRAM.exists():
        with tempfile.TemporaryDirectory() as directory:
            download = ["apt-get", "-qq", "-o", "APT::Sandbox::User=root", "download", _PACKAGE]
            if subprocess.run(download, cwd=directory, stdout=sys.stderr).returncode and os.geteuid() == 0:
                subprocess.run(["apt-get", "-qq", "update"], stdout=sys.stderr, check=True)  # the index was outdated
                subprocess.run(download, cwd=directory, stdout=sys.stderr, check=True)
            subprocess.run(["dpkg-deb", "--extract", *Path(directory).glob("*.deb"), directory], check=True)
            shutil.copyfile(f"{directory}/usr/sbin/exim4", PROGRAM)  # without the setuid bit
    return PROGRAM


def _find_nss_wrapper() -> str | None:
    return next(iter(glob.glob("/usr/lib/*/libnss_wrapper.so")), None)


def can_run_exim() -> bool:
    """Return whether Exim has been unpacked and nss_wrapper is installed."""
    return PROGRAM.exists() and _find_nss_wrapper() is not None


class Exim:
    """An unprivileged Exim that leaves all accepted mail in its queue.

    Args:
        directory: A directory that other users can enter.
        settings: The rest of the main configuration, followed by the ACLs.
    """

    def __init__(self, directory: Path, settings: str) -> None:
        self.port = free_port()
        self._directory = directory / "exim"
        self.log = self._directory / "spool" / "mainlog"
        self._process: subprocess.Popen[bytes] | None = None
        self._uid, self._gid = (os.geteuid(), os.getegid()) if os.geteuid() else (_NOBODY, _NOBODY)
        self.log.parent.mkdir(parents=True)
        os.chown(self.log.parent, self._uid, self._gid)
        shutil.copyfile(PROGRAM, self._directory / "exim4")
        (self._directory / "exim4").chmod(0o755)
        (self._directory / "exim.conf").write_text(_MAIN.format(directory=self._directory) + settings)
        (self._directory / "passwd").write_text(f"Debian-exim:x:{self._uid}:{self._gid}::/:/bin/false\n")
        (self._directory / "group").write_text(f"Debian-exim:x:{self._gid}:\n")

    def start(self) -> None:
        """Start the daemon and wait until it listens."""
        directory, output_path = self._directory, self._directory / "output"
        environment = {
            "LD_PRELOAD": _find_nss_wrapper() or "",
            "NSS_WRAPPER_PASSWD": str(directory / "passwd"),
            "NSS_WRAPPER_GROUP": str(directory / "group"),
        }
        with output_path.open("wb") as output:
            self._process = subprocess.Popen(
                [directory / "exim4", "-C", directory / "exim.conf", "-bdf", "-oX", f"127.0.0.1.{self.port}"],
                env=environment, user=self._uid, group=self._gid, cwd=directory,
                stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True,
            )  # fmt: skip
        wait_listening(self.port, self._process, output_path.read_text)

    def stop(self) -> None:
        """Stop the daemon."""
        if self._process is not None:
            end(self._process)


if __name__ == "__main__":
    try:
        print(install())
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"cannot install Exim: {error}")
