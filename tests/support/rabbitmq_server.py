"""Which RabbitMQ server a node runs: the system's own, or a newer one that lies in a folder beside it.

The newer one is that of Debian's testing suite, with the libraries that it was built for, unpacked into ``.venv``.
Small programs start its Erlang with those libraries, so it needs neither root, nor a container, nor a change of the
system. To get the newest version, or to be rid of it, remove the folder.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

#: What to install when there is no server of the system's own.
PACKAGE = "rabbitmq-server"

#: Names the server for every node of a run: the system's own when empty or absent, else ``newer``.
VARIABLE = "RABBITMQ_TEST_SERVER"

DIRECTORY = Path(__file__).parents[2] / ".venv" / "rabbitmq-newer"

_SYSTEM = Path("/usr/lib/rabbitmq")
_KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
_NEEDED = ("rabbitmq-server", "erlang-", "lib", "zlib1g")  # the rest is for a whole system
_WRAPPED = ("beam.smp", "epmd", "erl_child_setup", "erlexec", "escript", "inet_gethost")
_APT_TIMEOUT_S = 300


class CannotInstall(Exception):
    """The newer server cannot be had here, or not today; the text says why in one line."""


@dataclass(frozen=True)
class Server:
    """Programs to start nodes with.

    Attributes:
        bin: Where ``rabbitmq-server`` and ``rabbitmqctl`` are.
        erlang: Where its Erlang is when that is not the system's.
    """

    bin: Path
    erlang: Path | None = None

    @property
    def version(self) -> str:
        """Such as ``4.3.6``."""
        home = (self.bin / "rabbitmq-server").resolve().parents[1]
        return next(home.glob("plugins/rabbit_common-*")).name.partition("-")[2].removesuffix(".ez")

    def is_at_least(self, *version: int) -> bool:
        """Is it of this version, or newer?"""
        return tuple(map(int, self.version.split(".")[:2])) >= version

    @property
    def path(self) -> str:
        """The ``PATH`` that its programs need."""
        usual = os.environ.get("PATH", os.defpath)
        return usual if self.erlang is None else f"{self.erlang}{os.pathsep}{usual}"


def own() -> Server | None:
    """The server that the system has."""
    # Distributions put a wrapper on PATH that insists on root, so look for the real script first.
    script = shutil.which(_SYSTEM / "bin" / "rabbitmq-server") or shutil.which("rabbitmq-server")
    return Server(Path(script).parent) if script and shutil.which("epmd") else None


def newer() -> Server | None:
    """The server that ``install`` has put beside it."""
    return Server(DIRECTORY / "usr/lib/rabbitmq/bin", DIRECTORY / "erlang") if DIRECTORY.exists() else None


def chosen() -> Server | None:
    """The server of this run."""
    return newer() if os.environ.get(VARIABLE) == "newer" else own()


def install() -> Server:
    """Fetch the newer server unless it is there: some 50 MB, 160 MB unpacked.

    Raises:
        CannotInstall: No Debian, no network, or packages that do not fit each other.
    """
    if (there := newer()) is not None:
        return there
    for left in DIRECTORY.parent.glob(f"{DIRECTORY.name}.*"):  # by a run that was killed
        shutil.rmtree(left)
    if missing := [name for name in ("apt-get", "dpkg-deb") if shutil.which(name) is None]:
        raise CannotInstall(f"no {missing[0]} here")
    print("· fetching a newer RabbitMQ into .venv", file=sys.stderr, flush=True)
    with tempfile.TemporaryDirectory(prefix=f"{DIRECTORY.name}.", dir=DIRECTORY.parent) as directory:
        apt, system = Path(directory) / "apt", Path(directory) / "system"
        system.mkdir()
        for package in _download(apt):
            if package.name.startswith(_NEEDED):
                _run("dpkg-deb", "--extract", str(package), str(system))
        _write_programs(system)
        system.rename(DIRECTORY)
    return Server(DIRECTORY / "usr/lib/rabbitmq/bin", DIRECTORY / "erlang")


def _download(apt: Path) -> list[Path]:
    """Have ``apt-get`` fetch the server and what it depends on, as for a system that has nothing."""
    for name in ("lists/partial", "cache/archives/partial", "parts"):
        (apt / name).mkdir(parents=True)
    (apt / "status").touch()
    targets = _run("apt-get", "indextargets", "--format", "$(REPO_URI) $(RELEASE)", "Created-By: Packages")
    mirrors = [uri for uri, release in map(str.split, targets.splitlines()) if not re.search("[-/]", release)]
    if not mirrors:
        raise CannotInstall("apt-get knows no mirror")
    signed = f"[signed-by={_KEYRING}] " if _KEYRING.exists() else ""
    (apt / "sources.list").write_text(f"deb {signed}{mirrors[0]} testing main\n")
    # The system's way to the mirror (a proxy, say), but none of the commands that it runs after an update.
    ways = [line for line in _run("apt-config", "dump").splitlines() if line.startswith("Acquire::")]
    own_settings = {
        "Dir::Etc::main": "/dev/null",
        "Dir::Etc::parts": apt / "parts",
        "Dir::Etc::sourcelist": apt / "sources.list",
        "Dir::Etc::sourceparts": apt / "parts",
        "Dir::State::lists": apt / "lists",
        "Dir::State::status": apt / "status",
        "Dir::Cache": apt / "cache",
        "APT::Install-Recommends": "false",
        "APT::Update::Error-Mode": "any",  # else a mirror that does not answer is no failure
        "APT::Sandbox::User": "root",
        "Acquire::Languages": "none",
        "Acquire::http::Timeout": 20,
    }
    (apt / "apt.conf").write_text("\n".join([*ways, *(f'{name} "{value}";' for name, value in own_settings.items())]))
    _run("apt-get", "-qq", "update", config=apt / "apt.conf")
    _run("apt-get", "-qq", "install", "--yes", "--download-only", PACKAGE, config=apt / "apt.conf")
    return sorted((apt / "cache" / "archives").glob("*.deb"))


def _write_programs(system: Path) -> None:
    """Write the programs that start Erlang's with the libraries beside them, wherever the folder lies."""
    loader = next(system.glob("usr/lib/*/ld-linux*.so.*"), None)
    runtime = next(system.glob("usr/lib/erlang/erts-*/bin"), None)
    if loader is None or runtime is None:
        raise CannotInstall("the packages have no Erlang, or no C library")
    here, directory = '"${0%/*}/..', system / "erlang"
    directory.mkdir()
    start = f'{here}/{loader.relative_to(system)}" --library-path {here}/{loader.parent.relative_to(system)}"'
    programs = {
        name: f'exec {start} --argv0 "$0" {here}/{runtime.relative_to(system)}/{name}" "$@"' for name in _WRAPPED
    } | {"erl": f'export ROOTDIR={here}/usr/lib/erlang" BINDIR="${{0%/*}}" EMU=beam PROGNAME=erl\nexec erlexec "$@"'}
    for name, text in programs.items():
        (directory / name).write_text(f"#!/bin/sh\n{text}\n")
        (directory / name).chmod(0o755)


def _run(*command: str, config: Path | None = None) -> str:
    environment = os.environ | ({"APT_CONFIG": str(config)} if config else {}) | {"LC_ALL": "C"}
    try:
        done = subprocess.run(
            command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=_APT_TIMEOUT_S
        )
    except subprocess.TimeoutExpired as error:
        raise CannotInstall(f"{command[0]} takes too long") from error
    if done.returncode:
        said = (done.stderr or done.stdout).strip().splitlines() or ["no reason given"]
        raise CannotInstall(f"{' '.join(command[:3])}: {said[-1]}")
    return done.stdout
