"""Prepare the data volume of ``docker-compose.yml`` before the other services start. Safe to run again."""

from __future__ import annotations

import argparse
import os
import secrets
import sys
from pathlib import Path

from mtaq.model.errors import MtaqError
from mtaq.smtpauth.crypt import hash_password


def create_console_user(data_directory: Path) -> None:
    """Create the console user ``admin`` with a random password, unless the users file exists."""
    users_file, password_file = data_directory / "console-users", data_directory / "console-password"
    if users_file.exists():
        return
    password = secrets.token_urlsafe(18)
    _write_file(password_file, f"{password}\n")
    _write_file(users_file, f"admin:{hash_password(password)}\n")
    print(f"created the console user admin; the password is in {password_file}")


def import_old_volume(data_directory: Path, old_volume: Path) -> None:
    """Merge the old ``receive`` volume, which was separate in earlier releases, into the data directory.

    The merge runs only once, because repeating it would restore rules that have since been deleted.
    """
    marker = data_directory / "receive-volume-imported"
    if marker.exists() or not any(old_volume.iterdir()):
        return
    from mtaq.state.merge_data import merge_data_directory  # slow to import, and rarely needed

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
    """Create the console user and import the old volume."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data_directory", type=Path)
    parser.add_argument("old_volume", type=Path)
    args = parser.parse_args()
    os.umask(0o077)
    try:
        import_old_volume(args.data_directory, args.old_volume)
        create_console_user(args.data_directory)
    except (OSError, MtaqError) as error:
        sys.exit(f"mtaq: cannot prepare {args.data_directory}: {error}")


if __name__ == "__main__":
    main()
