"""``mtaq init``: create the configuration, systemd units and directories for a new installation.

Existing files are never changed, so a second run only adds missing ones. The administrator must create the system user.
"""

from __future__ import annotations

import argparse
import os
import pwd
import re
import sys
import sysconfig
from collections.abc import Iterator
from importlib.resources import files
from pathlib import Path

from mtaq.cli import exits
from mtaq.cli.parser import Subparsers

USER = "mtaq"

LINKS = (
    "bin/mtaq",
    "share/man/man1/mtaq.1",
    "share/bash-completion/completions/mtaq",
    "share/zsh/site-functions/_mtaq",
    "share/fish/vendor_completions.d/mtaq.fish",
)
"""Files in the virtual environment that are linked into /usr/local, where shells and ``man`` find them."""

_OWN_PLACES = {"/var/lib/mtaq/queue": "/queue", "/var/lib/mtaq": "/data", "/var/log/mtaq": "", "/run/mtaq": "/run"}
"""Maps system paths in the configuration template to subdirectories of a local installation."""

_NEXT = """
Set smtp-range in {configuration} to the clients that may relay. Then run:
    {mtaq} config check
    {start}"""


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``init`` command."""
    words = "create an initial configuration, a systemd unit and directories; never overwrites files"
    parser = subparsers.add_parser("init", help=words, description=words)
    add = parser.add_argument
    add(
        "folder", metavar="DIRECTORY", nargs="?", type=Path,
        help="set up a self-contained relay on port 2525 in this directory; default: system-wide (requires root)",
    )  # fmt: skip
    add("--script", action="store_true", help="also create a consumer script and its systemd unit")
    add(
        "--root",
        metavar="DIRECTORY",
        type=Path,
        default=Path("/"),
        help=("install under this root directory, e.g. for an image"),
    )
    parser.set_defaults(func=_init)


def _init(args: argparse.Namespace) -> int:
    try:
        return _own(args.folder.absolute(), script=args.script) if args.folder else _system(args.root, args.script)
    except OSError as error:
        print(f"mtaq: {exits.explain(error)}", file=sys.stderr)
        return exits.of_os_error(error)


def _system(root: Path, script: bool) -> int:
    inside = root == Path("/")
    if inside and os.geteuid() != 0:
        print("mtaq: a system-wide setup requires root; for a local one, run: mtaq init DIRECTORY", file=sys.stderr)
        return exits.NO_PERMISSION
    owner = _owner(root)
    if owner is None:
        print(
            f"mtaq: there is no user {USER}; create it first:\n    useradd --system --user-group --no-create-home "
            f"--home-dir /var/lib/mtaq --shell /usr/sbin/nologin {USER}",
            file=sys.stderr,
        )
        return exits.CONFIG
    etc, program = root / "etc", _program()
    for name in ("var/lib/mtaq", "var/log/mtaq"):
        _make_folder(root / name, 0o750, owner)
    _make_folder(etc / "mtaq", 0o755)
    # The file will contain passwords, so only root and the service user may read it.
    _write(etc / "mtaq" / "mtaq.conf", _configuration(script=script), 0o640, owner)
    _write(etc / "systemd" / "system" / "mtaq.service", _unit("mtaq.service", program))
    _write(etc / "logrotate.d" / "mtaq", _shared("mtaq.logrotate"))
    if script:
        _write(etc / "mtaq" / "inbox_to_outbox.py", _script())
        _write(etc / "systemd" / "system" / "mtaq-script.service", _unit("mtaq-script.service", program))
    prefix = program.parent.parent
    for name in LINKS:
        if (prefix / name).exists() and prefix not in (Path("/usr"), Path("/usr/local")):
            _link(root / "usr/local" / name, prefix / name)
    units = "mtaq mtaq-script" if script else "mtaq"
    start = f"systemctl daemon-reload && systemctl enable --now {units}"
    print(_NEXT.format(configuration="/etc/mtaq/mtaq.conf", mtaq="mtaq", start=start))
    return exits.OK


def _own(folder: Path, *, script: bool) -> int:
    if re.search(r"[\s#,]", str(folder)):
        print(
            "mtaq: the directory path is used in the configuration and must not contain spaces, commas or #",
            file=sys.stderr,
        )
        return exits.USAGE
    text = _configuration(script=script).replace("smtp-port: 25\n", "smtp-port: 2525\n").replace("user: mtaq\n", "")
    for place, name in _OWN_PLACES.items():
        text = text.replace(place, f"{folder}{name}")
    _make_folder(folder, 0o700)
    configuration, program = folder / "mtaq.conf", _program()
    _write(configuration, text, 0o600)
    if script:
        _write(folder / "inbox_to_outbox.py", _script())
    mtaq = f"{program} --config {configuration}"
    start = f"{mtaq} run"
    if script:
        python = program.with_name("python")
        start += f"\n    {python} {folder / 'inbox_to_outbox.py'} --address embedded://{folder / 'queue'}"
    print(_NEXT.format(configuration=configuration, mtaq=mtaq, start=start))
    return exits.OK


def _owner(root: Path) -> tuple[int, int] | None:
    """Return the UID and GID of the service user on the system at *root*, or ``None`` if there is no such user."""
    if root == Path("/"):
        try:
            entry = pwd.getpwnam(USER)
        except KeyError:
            return None
        return entry.pw_uid, entry.pw_gid
    return next(_listed(root / "etc/passwd"), None)


def _listed(path: Path) -> Iterator[tuple[int, int]]:
    for line in path.read_text(encoding="utf-8").splitlines() if path.exists() else ():
        fields = line.split(":")
        if fields[0] == USER and len(fields) > 3:
            yield int(fields[2]), int(fields[3])


def _program() -> Path:
    """Return the path that mtaq was invoked by, without resolving symlinks to a specific version."""
    called = Path(sys.argv[0]).absolute()
    return (
        called if called.name == "mtaq" and os.access(called, os.X_OK) else Path(sysconfig.get_path("scripts"), "mtaq")
    )


def _configuration(*, script: bool) -> str:
    text = _shared("first.conf")
    if script:
        text = re.sub(r"# Received mail is delivered immediately.*\nrabbitmq-inbox: outbox\n\n", "", text)
    return text


def _unit(name: str, program: Path) -> str:
    return _shared(name).replace("/opt/mtaq/bin", str(program.parent))


def _script() -> str:
    return files("mtaq").joinpath("examples", "inbox_to_outbox.py").read_text(encoding="utf-8")


def _shared(name: str) -> str:
    return files("mtaq").joinpath("share", name).read_text(encoding="utf-8")


def _make_folder(path: Path, mode: int, owner: tuple[int, int] | None = None) -> None:
    if path.is_dir():
        print(f"kept   {path}/")
        return
    path.mkdir(mode=mode, parents=True)
    if owner is not None:
        os.chown(path, *owner)
    print(f"made   {path}/")


def _write(path: Path, text: str, mode: int = 0o644, owner: tuple[int, int] | None = None) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    except FileExistsError:
        print(f"kept   {path}")
        return
    with open(descriptor, "w", encoding="utf-8") as file:
        os.fchmod(descriptor, mode)
        if owner is not None:
            os.fchown(descriptor, 0, owner[1])
        file.write(text)
    print(f"wrote  {path}")


def _link(path: Path, target: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        path.symlink_to(target)
    except FileExistsError:
        print(f"kept   {path}")
    else:
        print(f"linked {path} to {target}")
