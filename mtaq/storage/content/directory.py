"""Storage backend for a directory.

mtaq's objects are sharded into subdirectories; files written by scripts keep their own names. Reads and writes use as
few system calls as possible, because the thread has to compete for the GIL after each one.
"""

from __future__ import annotations

import contextlib
import errno
import io
import os
import secrets
import time
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path

from mtaq.model.errors import ContentLost, StoreFull, StoreUnavailable
from mtaq.model.stored_key import get_origin_store_id
from mtaq.storage.content.objects import MARKER_NAME, StoredObject, is_managed_name
from mtaq.storage.content.ownership import StoreOwner, find_other_owner

#: Temporary files older than this were left by a crashed process.
_STALE_TEMP_FILE_S = 86_400


def prepare_directory(directory: Path, record_path: Path) -> None:
    """Initialize *directory* as a message store.

    A store that was initialized before and has disappeared is not recreated, so that mail waits until it is mounted
    again.

    Args:
        record_path: The file that records which directory was initialized.

    Raises:
        OSError: The directory cannot be created.
    """
    marker = directory / MARKER_NAME
    if not marker.exists():
        if record_path.exists() and record_path.read_text(encoding="utf-8") == str(directory):
            return
        directory.mkdir(mode=0o750, parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError), marker.open("x", encoding="ascii") as file:
            os.fchmod(file.fileno(), 0o644)  # root may create it for another user
            file.write(secrets.token_hex(16) + "\n")
    record_path.write_text(str(directory), encoding="utf-8")


class DirectoryBackend:
    """A ``StorageBackend`` for a directory."""

    block_bytes = 1 << 20
    max_note_batch = 16

    def __init__(self, directory: str, depth: int) -> None:
        """Store objects under a directory. *depth* is the number of subdirectory levels used for sharding."""
        self._directory = directory
        self._depth = depth
        self._marker_path = os.path.join(directory, MARKER_NAME)
        self._cached_identity: tuple[tuple[int, ...], bytes] = ((), b"")

    def identity(self) -> bytes:
        """Return the store's identity: the content of its marker file.

        Earlier releases left that file empty, in which case its modification time is used.
        """
        try:
            file_stat = os.stat(self._marker_path)
            version = (file_stat.st_dev, file_stat.st_ino, file_stat.st_ctime_ns, file_stat.st_size)
            if version != self._cached_identity[0]:
                identity = Path(self._marker_path).read_bytes() if file_stat.st_size else b"%d" % file_stat.st_mtime_ns
                self._cached_identity = version, identity
            return self._cached_identity[1]
        except FileNotFoundError as error:
            raise self._make_missing_file_error(MARKER_NAME) from error
        except OSError as error:
            raise _to_store_error(error) from error

    def begin_upload(self, name: str, *, is_new: bool = False) -> FileUpload:
        """Start writing a file."""
        path = self._get_path(name)
        if not self._has_marker():
            raise self._make_missing_file_error(name)
        # New objects are the relay's own, unless root runs a command in its place.
        owner = None if is_new and os.geteuid() else find_other_owner(self._directory)
        try:
            try:
                return FileUpload(path, is_new=is_new, owner=owner)
            except FileNotFoundError:
                self._make_directories(Path(path).parent, owner)
                return FileUpload(path, is_new=is_new, owner=owner)
        except OSError as error:
            raise _to_store_error(error) from error

    def read(self, name: str, start: int, size_bytes: int) -> bytes:
        """Read a byte range of a file."""
        try:
            descriptor = self._open(name)
            try:
                return os.pread(descriptor, size_bytes, start)
            finally:
                os.close(descriptor)
        except (FileNotFoundError, IsADirectoryError, NotADirectoryError) as error:
            raise self._make_missing_file_error(name) from error
        except OSError as error:
            raise _to_store_error(error) from error

    def size(self, name: str) -> int:
        """Return the size of a file."""
        try:
            descriptor = self._open(name)
            try:
                return os.fstat(descriptor).st_size
            finally:
                os.close(descriptor)
        except (FileNotFoundError, NotADirectoryError) as error:
            raise self._make_missing_file_error(name) from error
        except OSError as error:
            raise _to_store_error(error) from error

    def modified_at(self, name: str) -> datetime:
        """Return the modification time of a file."""
        try:
            return datetime.fromtimestamp(os.stat(self._get_path(name)).st_mtime, UTC)
        except FileNotFoundError as error:
            raise self._make_missing_file_error(name) from error
        except OSError as error:
            raise _to_store_error(error) from error

    def touch(self, name: str) -> None:
        """Create an empty file, or update its modification time."""
        try:
            owner = None if os.geteuid() else find_other_owner(self._directory)
            _open_for(owner, self._get_path(name), os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        except OSError as error:
            raise _to_store_error(error) from error

    def rename_empty(self, old_name: str, new_name: str) -> None:
        """Rename an empty file, which costs far less than creating one and deleting another."""
        try:
            os.rename(self._get_path(old_name), self._get_path(new_name))
        except OSError:  # the old file may be missing
            self.touch(new_name)
            self.delete([old_name])

    def delete(self, names: Iterable[str]) -> None:
        """Delete files, ignoring missing ones."""
        try:
            for name in names:
                Path(self._get_path(name)).unlink(missing_ok=True)
        except OSError as error:
            raise _to_store_error(error) from error

    def measure_bytes(self) -> int:
        """Return the total size of mtaq's objects."""
        try:
            return sum(item.size_bytes for item in self._iter_objects(self._directory, self._depth, with_empty=False))
        except OSError as error:
            raise _to_store_error(error) from error

    def list_objects(self) -> Iterator[StoredObject]:
        """Yield mtaq's objects sorted by name, deleting stale temporary files along the way."""
        try:
            yield from self._iter_objects(self._directory, self._depth, with_empty=True)
        except OSError as error:
            raise _to_store_error(error) from error

    def _iter_objects(self, directory: str, depth: int, *, with_empty: bool) -> Iterator[StoredObject]:
        """Yield the objects below *directory*; the markers and delivery notes only if *with_empty* is set."""
        for name in sorted(os.listdir(directory)):
            if not with_empty and name[32:33] == "~":
                continue
            path = os.path.join(directory, name)
            if depth and len(name) == 2 and os.path.isdir(path):
                yield from self._iter_objects(path, depth - 1, with_empty=with_empty)
            elif self._is_managed(directory, name.removeprefix(".")):
                with contextlib.suppress(FileNotFoundError):  # deleted meanwhile
                    file_stat = os.stat(path)
                    if not name.startswith("."):
                        yield StoredObject(name, file_stat.st_size, datetime.fromtimestamp(file_stat.st_mtime, UTC))
                    elif time.time() - file_stat.st_mtime > _STALE_TEMP_FILE_S:
                        os.unlink(path)

    def _is_managed(self, directory: str, name: str) -> bool:
        """Return whether mtaq wrote this file.

        The name alone is not enough, because a script may also name a file with 32 hex digits.
        """
        if not is_managed_name(name) or Path(self._get_path(name)).parent != Path(directory):
            return False
        return self._depth > 0 or "~" in name or get_origin_store_id(name) is not None

    def _open(self, name: str) -> int:
        """Open an object's file: in a shard subdirectory, or under its own name if a script wrote it."""
        try:
            return os.open(self._get_path(name), os.O_RDONLY)
        except (FileNotFoundError, NotADirectoryError):
            return os.open(os.path.join(self._directory, name), os.O_RDONLY)

    def _get_path(self, name: str) -> str:
        shards = [name[2 * level : 2 * level + 2] for level in range(self._depth)] if is_managed_name(name) else []
        return os.path.join(self._directory, *shards, name)

    def _make_directories(self, directory: Path, owner: StoreOwner | None) -> None:
        """Create a directory and any missing parents, and sync them to disk."""
        if directory.is_dir():
            return
        self._make_directories(directory.parent, owner)
        with contextlib.suppress(FileExistsError):
            directory.mkdir(mode=0o750)
            try:
                _open_for(owner, directory, os.O_RDONLY | os.O_DIRECTORY)
            except PermissionError:
                directory.rmdir()
                raise
        _fsync_directory(directory.parent)

    def _has_marker(self) -> bool:
        return os.path.exists(self._marker_path)

    def _make_missing_file_error(self, name: str) -> ContentLost | StoreUnavailable:
        """Return the error for a missing file, distinguishing an unmounted store from lost content."""
        if not self._has_marker():
            return StoreUnavailable(
                f"{self._directory} has no {MARKER_NAME} file; "
                "check that its volume is mounted, or run mtaq once if the store is new"
            )
        return ContentLost(f"{name} is not in the message store")


class FileUpload:
    """An ``Upload`` to a file.

    A file that may already have readers is written under a temporary name and renamed. A new one is written in place,
    which saves the file system a second commit; if a crash leaves it incomplete, no message refers to it.
    """

    def __init__(self, path: str, *, is_new: bool, owner: StoreOwner | None = None) -> None:
        self._directory, name = os.path.split(path)
        self._final_path = path
        self._path = path if is_new else os.path.join(self._directory, f".{name}~{secrets.token_hex(4)}")
        self._file = io.FileIO(self._path, "x")
        if owner is not None:
            try:
                owner.grant_access(self._file.fileno())
            except OSError:
                self.abort()
                raise

    def write(self, data: bytes) -> None:
        """Append *data*."""
        unwritten_data = memoryview(data)
        try:
            while unwritten_data:
                unwritten_data = unwritten_data[self._file.write(unwritten_data) :]
        except OSError as error:
            raise _to_store_error(error) from error

    def commit(self) -> None:
        """Sync the file and its directory entry."""
        try:
            os.fsync(self._file.fileno())
            self._file.close()
            if self._path != self._final_path:
                os.rename(self._path, self._final_path)
            _fsync_directory(self._directory)
        except OSError as error:
            raise _to_store_error(error) from error

    def abort(self) -> None:
        """Delete the unfinished file, ignoring errors."""
        with contextlib.suppress(OSError):
            self._file.close()
        with contextlib.suppress(OSError):
            os.unlink(self._path)


def _open_for(owner: StoreOwner | None, path: str | Path, flags: int) -> None:
    """Open and close *path*, and give *owner* access to it."""
    descriptor = os.open(path, flags | os.O_NOFOLLOW, 0o666)
    try:
        if owner is not None:
            owner.grant_access(descriptor)
    finally:
        os.close(descriptor)


def _fsync_directory(directory: str | Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _to_store_error(error: OSError) -> StoreUnavailable:
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return StoreFull(f"message store: {error.strerror}")
    return StoreUnavailable(f"{error.filename or 'message store'}: {error.strerror or error}")
