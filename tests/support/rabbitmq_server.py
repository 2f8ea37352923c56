"""Selects the RabbitMQ installation for test nodes: the system's, or a newer one in ``.venv``.

The newer one comes from Debian testing, and is unpacked together with the libraries that it was built against.
Wrapper scripts start its Erlang with those libraries, so it needs no root, container or system change.
Delete the directory to remove it, or to get the latest version next time.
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

#: The Debian package to install if the system has no server.
PACKAGE = "rabbitmq-server"

#: Selects the server for all nodes of a run: ``newer``, or by default the system's.
VARIABLE = "RABBITMQ_TEST_SERVER"

DIRECTORY = Path(__file__).parents[2] / ".venv" / "rabbitmq-newer"

_SYSTEM = Path("/usr/lib/rabbitmq")
_KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
_NEEDED = ("rabbitmq-server", "erlang-", "lib", "zlib1g")  # the other packages belong to the base system
_WRAPPED = ("beam.smp", "epmd", "erl_child_setup", "erlexec", "escript", "inet_gethost")
_APT_TIMEOUT_S = 300


class CannotInstall(Exception):
    """The newer server cannot be installed. The message gives the reason in one line."""


@dataclass(frozen=True)
class Server:
    """A RabbitMQ installation.

    Attributes:
        bin: The directory of ``rabbitmq-server`` and ``rabbitmqctl``.
        erlang: The directory of its Erlang programs, or ``None`` for the system's.
    """

    bin: Path
    erlang: Path | None = None

    @property
    def version(self) -> str:
        """The version number, such as ``4.3.6``."""
        home = (self.bin / "rabbitmq-server").resolve().parents[1]
        return next(home.glob("plugins/rabbit_common-*")).name.partition("-")[2].removesuffix(".ez")

    def is_at_least(self, *version: int) -> bool:
        return tuple(map(int, self.version.split(".")[:2])) >= version

    @property
    def path(self) -> str:
        """The ``PATH`` that its programs need."""
        system_path = os.environ.get("PATH", os.defpath)
        return system_path if self.erlang is None else f"{self.erlang}{os.pathsep}{system_path}"


def own() -> Server | None:
    """Return the system's server, if installed."""
    # Distributions put a wrapper on PATH that insists on root, so look for the real script first.
    script = shutil.which(_SYSTEM / "bin" / "rabbitmq-server") or shutil.which("rabbitmq-server")
    return Server(Path(script).parent) if script and shutil.which("epmd") else None


def newer() -> Server | None:
    """Return the server that ``install`` downloaded, if any."""
    return Server(DIRECTORY / "usr/lib/rabbitmq/bin", DIRECTORY / "erlang") if DIRECTORY.exists() else None


def chosen() -> Server | None:
    """Return the server selected for this run."""
    return newer() if os.environ.get(VARIABLE) == "newer" else own()


def install() -> Server:
    """Download the newer server unless it is present (about 50 MB, or 160 MB unpacked).

    Raises:
        CannotInstall: The system is not Debian, the network is unavailable, or the packages are inconsistent.
    """
    if (installed := newer()) is not None:
        return installed
    for leftover in DIRECTORY.parent.glob(f"{DIRECTORY.name}.*"):  # from a killed run
        shutil.rmtree(leftover)
    if missing := [name for name in ("apt-get", "dpkg-deb") if shutil.which(name) is None]:
        raise CannotInstall(f"no {missing[0]} here")
    print("· fetching a newer RabbitMQ into .venv", file=sys.stderr, flush=True)
    with tempfile.TemporaryDirectory(prefix=f"{DIRECTORY.name}.", dir=DIRECTORY.parent) as directory:
        apt, system = Path(directory) / "apt", Path(directory) / "system"
        system.mkdir()
        for package in _download(apt):
            if package.name.startswith(_NEEDED):
                _run("dpkg-deb", "--extract", str(package), str(system))
        _write_wrappers(system)
        system.rename(DIRECTORY)
    return Server(DIRECTORY / "usr/lib/rabbitmq/bin", DIRECTORY / "erlang")


def _download(apt: Path) -> list[Path]:
    """Download the server and all its dependencies with ``apt-get``, as if no package were installed."""
    for name in ("lists/partial", "cache/archives/partial", "parts"):
        (apt / name).mkdir(parents=True)
    (apt / "status").touch()
    targets = _run("apt-get", "indextargets", "--format", "$(REPO_URI) $(RELEASE)", "Created-By: Packages")
    mirrors = [uri for uri, release in map(str.split, targets.splitlines()) if not re.search("[-/]", release)]
    if not mirrors:
        raise CannotInstall("apt-get knows no mirror")
    signed = f"[signed-by={_KEYRING}] " if _KEYRING.exists() else ""
    (apt / "sources.list").write_text(f"deb {signed}{mirrors[0]} testing main\n")
    # Keep the system's download settings, such as a proxy, but not its post-update hooks.
    acquire_settings = [line for line in _run("apt-config", "dump").splitlines() if line.startswith("Acquire::")]
    overrides = {
        "Dir::Etc::main": "/dev/null",
        "Dir::Etc::parts": apt / "parts",
        "Dir::Etc::sourcelist": apt / "sources.list",
        "Dir::Etc::sourceparts": apt / "parts",
        "Dir::State::lists": apt / "lists",
        "Dir::State::status": apt / "status",
        "Dir::Cache": apt / "cache",
        "APT::Install-Recommends": "false",
        "APT::Update::Error-Mode": "any",  # otherwise an unreachable mirror is only a warning
        "APT::Sandbox::User": "root",
        "Acquire::Languages": "none",
        "Acquire::http::Timeout": 20,
    }
    (apt / "apt.conf").write_text(
        "\n".join([*acquire_settings, *(f'{name} "{value}";' for name, value in overrides.items())])
    )
    _run("apt-get", "-qq", "update", config=apt / "apt.conf")
    _run("apt-get", "-qq", "install", "--yes", "--download-only", PACKAGE, config=apt / "apt.conf")
    return sorted((apt / "cache" / "archives").glob("*.deb"))


def _write_wrappers(system: Path) -> None:
    """Write relocatable wrappers that start the Erlang programs with the unpacked libraries."""
    loader = next(system.glob("usr/lib/*/ld-linux*.so.*"), None)
    runtime = next(system.glob("usr/lib/erlang/erts-*/bin"), None)
    if loader is None or runtime is None:
        raise CannotInstall("the packages have no Erlang, or no C library")
    here, directory = '"${0%/*}/..', system / "erlang"
    directory.mkdir()
    start = f'{here}/{loader.relative_to(system)}" --library-path {here}/{loader.parent.relative_to(system)}"'
    wrappers = {
        name: f'exec {start} --argv0 "$0" {here}/{runtime.relative_to(system)}/{name}" "$@"' for name in _WRAPPED
    } | {"erl": f'export ROOTDIR={here}/usr/lib/erlang" BINDIR="${{0%/*}}" EMU=beam PROGNAME=erl\nexec erlexec "$@"'}
    for name, text in wrappers.items():
        (directory / name).write_text(f"#!/bin/sh\n{text}\n")
        (directory / name).chmod(0o755)


def _run(*command: str, config: Path | None = None) -> str:
    environment = os.environ | ({"APT_CONFIG": str(config)} if config else {}) | {"LC_ALL": "C"}
    try:
        result = subprocess.run(
            command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=_APT_TIMEOUT_S
        )
    except subprocess.TimeoutExpired as error:
        raise CannotInstall(f"{command[0]} timed out") from error
    if result.returncode:
        output = (result.stderr or result.stdout).strip().splitlines() or ["no reason given"]
        raise CannotInstall(f"{' '.join(command[:3])}: {output[-1]}")
    return result.stdout
