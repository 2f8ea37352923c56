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

from mtaq.cli.parser import Subparsers, add_plain_command
from mtaq.runtime import exits

SERVICE_USER = "mtaq"

LINKED_FILES = (
    "bin/mtaq",
    "share/man/man1/mtaq.1",
    "share/bash-completion/completions/mtaq",
    "share/zsh/site-functions/_mtaq",
    "share/fish/vendor_completions.d/mtaq.fish",
)
"""Files in the virtual environment that are linked into /usr/local, where shells and ``man`` find them."""

_LOCAL_PATHS = {
    "/var/lib/mtaq/queue": "/queue",
    "/var/lib/mtaq/store": "/store",
    "/var/lib/mtaq": "/data",
    "/var/log/mtaq": "",
    "/run/mtaq": "/run",
}
"""Maps system paths in the configuration template to subdirectories of a local installation."""

_SCRIPT_NAME = "consumer.py"
#: Only for the supplied script, because one that the operator wrote earlier may need longer.
_TIMEOUT_OPTION = " --timeout 120"
#: Up to 0.3, ``init`` wrote this script, which has its own loop. It may hold the operator's filter, so it stays in use.
_LOOP_SCRIPT_NAME = "inbox_to_outbox.py"
_LOOP_SCRIPT_SERVICE = f"""\
# Must match rabbitmq-address and storage-address in /etc/mtaq/mtaq.conf.
Environment=MTAQ_RABBITMQ_ADDRESS=embedded:///var/lib/mtaq/queue
Environment=MTAQ_STORAGE_ADDRESS=dir:///var/lib/mtaq/store
ExecStart=/opt/mtaq/bin/python /etc/mtaq/{_LOOP_SCRIPT_NAME}"""

_NEXT_STEPS = """
Set smtp-range in {configuration} to the clients that may relay. Then run:
    {mtaq} config check
    {start}"""


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``init`` command."""
    parser = add_plain_command(subparsers, "init", _run_init)
    add_argument = parser.add_argument
    add_argument(
        "folder", metavar="DIRECTORY", nargs="?", type=Path,
        help="set up a self-contained relay on port 2525 in this directory; default: system-wide (requires root)",
    )  # fmt: skip
    add_argument("--script", action="store_true", help="also create a consumer script and its systemd unit")
    add_argument(
        "--root",
        metavar="DIRECTORY",
        type=Path,
        default=Path("/"),
        help="install under this root directory, e.g. when building a system image",
    )


def _run_init(args: argparse.Namespace) -> int:
    try:
        return (
            _init_local(args.folder.absolute(), script=args.script)
            if args.folder
            else _init_system(args.root, args.script)
        )
    except OSError as error:
        print(f"mtaq: {exits.format_os_error(error)}", file=sys.stderr)
        return exits.status_for_os_error(error)


def _init_system(root: Path, script: bool) -> int:
    is_live_system = root == Path("/")
    if is_live_system and os.geteuid() != 0:
        print("mtaq: a system-wide setup requires root; for a local one, run: mtaq init DIRECTORY", file=sys.stderr)
        return exits.NO_PERMISSION
    owner = _find_service_user(root)
    if owner is None:
        print(
            f"mtaq: there is no user {SERVICE_USER}; "
            "create it first:\n    useradd --system --user-group --no-create-home "
            f"--home-dir /var/lib/mtaq --shell /usr/sbin/nologin {SERVICE_USER}",
            file=sys.stderr,
        )
        return exits.CONFIG
    etc_directory, program_path = root / "etc", _find_executable_path()
    for name in ("var/lib/mtaq", "var/log/mtaq"):
        _create_directory(root / name, 0o750, owner)
    _create_directory(etc_directory / "mtaq", 0o755)
    # The file will contain passwords, so only root and the service user may read it.
    _write_if_missing(etc_directory / "mtaq" / "mtaq.conf", _render_configuration(script=script), 0o640, owner)
    unit = _render_unit(_read_shared_file("mtaq.service"), program_path)
    _write_if_missing(etc_directory / "systemd" / "system" / "mtaq.service", unit)
    _write_if_missing(etc_directory / "logrotate.d" / "mtaq", _read_shared_file("mtaq.logrotate"))
    if script:
        unit = _read_shared_file("mtaq-script.service")
        script_path = _write_script(etc_directory / "mtaq")
        if script_path.name == _LOOP_SCRIPT_NAME:
            unit = re.sub("ExecStart=.*", _LOOP_SCRIPT_SERVICE, unit)
        elif not _is_supplied_script(script_path):
            unit = unit.replace(_TIMEOUT_OPTION, "")
        unit = _render_unit(unit, program_path)
        _write_if_missing(etc_directory / "systemd" / "system" / "mtaq-script.service", unit)
    prefix = program_path.parent.parent
    for name in LINKED_FILES:
        if (prefix / name).exists() and prefix not in (Path("/usr"), Path("/usr/local")):
            _link_if_missing(root / "usr/local" / name, prefix / name)
    units = "mtaq mtaq-script" if script else "mtaq"
    start_command = f"systemctl daemon-reload && systemctl enable --now {units}"
    print(_NEXT_STEPS.format(configuration="/etc/mtaq/mtaq.conf", mtaq="mtaq", start=start_command))
    return exits.OK


def _init_local(directory: Path, *, script: bool) -> int:
    if re.search(r"[\s#,]", str(directory)):
        print(
            "mtaq: the directory path is used in the configuration and must not contain spaces, commas or #",
            file=sys.stderr,
        )
        return exits.USAGE
    text = (
        _render_configuration(script=script).replace("smtp-port: 25\n", "smtp-port: 2525\n").replace("user: mtaq\n", "")
    )
    for system_path, name in _LOCAL_PATHS.items():
        text = text.replace(system_path, f"{directory}{name}")
    _create_directory(directory, 0o700)
    config_path, program_path = directory / "mtaq.conf", _find_executable_path()
    _write_if_missing(config_path, text, 0o600)
    mtaq_command = f"{program_path} --config {config_path}"
    start_command = f"{mtaq_command} run"
    if script:
        script_path = _write_script(directory)
        if script_path.name == _LOOP_SCRIPT_NAME:
            start_command += (
                f"\n    MTAQ_CONFIG={config_path} {program_path.with_name('python')} {script_path} "
                f"--address embedded://{directory / 'queue'}"
            )
        else:
            start_command += f"\n    {mtaq_command} script {script_path} --reload"
            if _is_supplied_script(script_path):
                start_command += _TIMEOUT_OPTION
    print(_NEXT_STEPS.format(configuration=config_path, mtaq=mtaq_command, start=start_command))
    return exits.OK


def _find_service_user(root: Path) -> tuple[int, int] | None:
    """Return the service user's UID and GID under the given root directory; ``None`` if there is no such user."""
    if root == Path("/"):
        try:
            entry = pwd.getpwnam(SERVICE_USER)
        except KeyError:
            return None
        return entry.pw_uid, entry.pw_gid
    return next(_scan_passwd(root / "etc/passwd"), None)


def _scan_passwd(path: Path) -> Iterator[tuple[int, int]]:
    for line in path.read_text(encoding="utf-8").splitlines() if path.exists() else ():
        fields = line.split(":")
        if fields[0] == SERVICE_USER and len(fields) > 3:
            yield int(fields[2]), int(fields[3])


def _find_executable_path() -> Path:
    """Return the path of the mtaq executable.

    Directory symlinks are not resolved, so that the path is not tied to one installed version.
    """
    invoked_path = Path(sys.argv[0]).absolute()
    # Follow a link such as /usr/local/bin/mtaq: the environment's other files are found from this path.
    while invoked_path.is_symlink() and invoked_path.exists():
        invoked_path = Path(os.path.normpath(invoked_path.parent / invoked_path.readlink()))
    return (
        invoked_path
        if invoked_path.name == "mtaq" and os.access(invoked_path, os.X_OK)
        else Path(sysconfig.get_path("scripts"), "mtaq")
    )


def _render_configuration(*, script: bool) -> str:
    text = _read_shared_file("first.conf")
    if script:
        text = re.sub(r"# Received mail is delivered immediately.*\nrabbitmq-inbox: outbox\n\n", "", text)
    return text


def _render_unit(template: str, program_path: Path) -> str:
    return template.replace("/opt/mtaq/bin", str(program_path.parent))


def _write_script(directory: Path) -> Path:
    """Create the consumer script in *directory* unless it has one, and return its path."""
    has_loop_script = (directory / _LOOP_SCRIPT_NAME).exists() and not (directory / _SCRIPT_NAME).exists()
    path = directory / (_LOOP_SCRIPT_NAME if has_loop_script else _SCRIPT_NAME)
    _write_if_missing(path, _read_shared_file("consumer.py.example"))
    return path


def _is_supplied_script(path: Path) -> bool:
    return path.is_file() and path.read_bytes() == _read_shared_file("consumer.py.example").encode()


def _read_shared_file(name: str) -> str:
    return files("mtaq").joinpath("share", name).read_text(encoding="utf-8")


def _create_directory(path: Path, mode: int, owner: tuple[int, int] | None = None) -> None:
    if path.is_dir():
        print(f"kept   {path}/")
        return
    path.mkdir(mode=mode, parents=True)
    if owner is not None:
        os.chown(path, *owner)
    print(f"made   {path}/")


def _write_if_missing(path: Path, text: str, mode: int = 0o644, owner: tuple[int, int] | None = None) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    except FileExistsError:
        print(f"kept   {path}")
        return
    with open(descriptor, "w", encoding="utf-8") as file:
        os.fchmod(descriptor, mode)
        if owner is not None:
            os.fchown(descriptor, os.geteuid(), owner[1])
        file.write(text)
    print(f"wrote  {path}")


def _link_if_missing(path: Path, target: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        path.symlink_to(target)
    except FileExistsError:
        print(f"kept   {path}")
    else:
        print(f"linked {path} to {target}")
