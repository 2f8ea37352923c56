"""Keep a directory store usable for the relay when a script or a command writes to it as another user."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from typing import NamedTuple

from mtaq.storage.content.objects import MARKER_NAME


class StoreOwner(NamedTuple):
    """The user and group that the relay runs as, and the mode of the store's directory."""

    uid: int
    gid: int
    mode: int

    def grant_access(self, descriptor: int) -> None:
        """Give a new file or directory to the owner or, without that privilege, share it as the store is shared.

        Raises:
            PermissionError: The owner may be unable to use it.
        """
        with contextlib.suppress(OSError):
            os.fchown(descriptor, -1, self.gid)
            os.fchown(descriptor, self.uid, -1)
        file_stat = os.fstat(descriptor)
        if file_stat.st_uid == self.uid:
            return
        shared_bits = stat.S_IRWXG if file_stat.st_gid == self.gid else self.mode & stat.S_IRWXO
        if not shared_bits & (stat.S_IWGRP | stat.S_IWOTH):
            raise PermissionError(errno.EACCES, f"it belongs to user {self.uid}, who could not use this user's files")
        mask = 0o777 if stat.S_ISDIR(file_stat.st_mode) else 0o444
        os.fchmod(descriptor, stat.S_IMODE(file_stat.st_mode) | shared_bits & mask)


def find_other_owner(directory: str) -> StoreOwner | None:
    """Return the owner of a store, unless that is root or the user of this process.

    A relay either creates the marker file as itself, or starts as root and gives the directory to its ``user``.
    """
    try:
        marker_stat, uid = os.stat(os.path.join(directory, MARKER_NAME)), os.geteuid()
        if marker_stat.st_uid == uid != 0:
            return None
        directory_stat = os.stat(directory)
    except OSError:  # the write reports it
        return None
    owner_stat = marker_stat if marker_stat.st_uid else directory_stat
    if owner_stat.st_uid == 0 or directory_stat.st_uid == uid != 0:
        return None
    return StoreOwner(owner_stat.st_uid, owner_stat.st_gid, directory_stat.st_mode)
