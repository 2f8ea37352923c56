"""Prepare the data volume of ``docker-compose.yml`` before the other services start. Safe to run again."""

from __future__ import annotations

import argparse
import os
import secrets
import stat
import sys
from collections.abc import Sequence
from pathlib import Path

from mtaq.admin.diagnostics.docker import RELAY_KEYS, check_published_port
from mtaq.config import ConfigErrors
from mtaq.config.loading import load_keys
from mtaq.config.reader import PATH_VARIABLE
from mtaq.model.errors import MtaqError
from mtaq.receive.auth.crypt import hash_password
from mtaq.storage import catalogue

#: The user and group of the official RabbitMQ and PostgreSQL images.
SERVER_ID = 999


def find_unreadable_files(mtaq_files: Sequence[Path], server_files: Sequence[Path]) -> list[Path]:
    """Return the mounted files that mtaq, or RabbitMQ and PostgreSQL, cannot read.

    Compose mounts files with the owner and mode that they have on the host. PostgreSQL never recovers from an
    unreadable initialisation script, so this must be found out before it starts.
    """
    return [
        *(path for path in mtaq_files if not os.access(path, os.R_OK)),
        *(path for path in server_files if not _is_readable_by_servers(path)),
    ]


def _is_readable_by_servers(path: Path) -> bool:
    if not os.access(path, os.F_OK):
        return False
    status = path.stat()
    if status.st_uid == SERVER_ID:
        return bool(status.st_mode & stat.S_IRUSR)
    return bool(status.st_mode & (stat.S_IRGRP if status.st_gid == SERVER_ID else stat.S_IROTH))


def warn_about_open_relay() -> None:
    """Print a warning if the published SMTP port lets anyone relay. A firewall may prevent that, so it is no error."""
    try:
        settings = load_keys(RELAY_KEYS, path=os.environ.get(PATH_VARIABLE), environ=os.environ, overrides=())
    except ConfigErrors:  # the other services report these
        return
    if finding := check_published_port(settings, os.environ):
        print(f"mtaq: warning: {finding.text}; {finding.fix}", file=sys.stderr)


def create_console_user(data_directory: Path, *, replace_password: bool = False) -> None:
    """Give the console user ``admin`` a random password, if there is no users file yet or *replace_password* is set."""
    users_file, password_file = data_directory / catalogue.CONSOLE_USERS, data_directory / catalogue.CONSOLE_PASSWORD
    if users_file.exists() and not replace_password:
        return
    lines = users_file.read_text(encoding="utf-8").splitlines() if users_file.exists() else []
    other_users = "".join(f"{line}\n" for line in lines if not line.startswith("admin:"))
    password = secrets.token_urlsafe(18)
    _write_file(password_file, f"{password}\n")
    _write_file(users_file, f"admin:{hash_password(password)}\n{other_users}")
    print(f"the console user admin has a new password, which is in {password_file}")


def import_old_volume(data_directory: Path, old_volume: Path) -> None:
    """Merge the old ``receive`` volume, which was separate in earlier releases, into the data directory.

    The merge runs only once, because repeating it would restore rules that have since been deleted.
    """
    marker = data_directory / catalogue.VOLUME_IMPORTED
    if marker.exists() or not any(old_volume.iterdir()):
        return
    from mtaq.rules.merge_data import merge_data_directory  # slow to import, and rarely needed

    report = "".join(f"{line}\n" for line in merge_data_directory(old_volume, data_directory))
    _write_file(marker, report)
    print(report, end="")


def _write_file(path: Path, text: str) -> None:
    temp_path = path.with_name(f".{path.name}")
    with temp_path.open("w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        os.fsync(file)
    temp_path.replace(path)


def main() -> None:
    """Check the mounted files and the published port, create the console user and import the old volume."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data_directory", type=Path)
    parser.add_argument("old_volume", type=Path)
    parser.add_argument("--mtaq-files", type=Path, nargs="+", default=[], help="files that mtaq reads")
    parser.add_argument("--server-files", type=Path, nargs="+", default=[], help="files that the other servers read")
    parser.add_argument("--new-console-password", action="store_true", help="replace the password of admin")
    args = parser.parse_args()
    if unreadable_files := find_unreadable_files(args.mtaq_files, args.server_files):
        sys.exit(
            f"mtaq: the containers run as other users and cannot read {', '.join(map(str, unreadable_files))}; on the "
            "host, run chmod a+r on these files and chmod a+x on the directory of mtaq.conf; to keep secrets "
            "private, use mode 700 for local, or for the directory of the secrets"
        )
    warn_about_open_relay()
    os.umask(0o077)
    try:
        import_old_volume(args.data_directory, args.old_volume)
        create_console_user(args.data_directory, replace_password=args.new_console_password)
    except (OSError, MtaqError) as error:
        sys.exit(f"mtaq: cannot prepare {args.data_directory}: {error}")


if __name__ == "__main__":
    main()
