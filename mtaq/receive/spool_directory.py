"""File operations on the spool directory.

A file is claimed by renaming it into ``.taken``, which keeps it from being processed twice and frees its name for a new
file. A claimed file stays on disk, so it survives a crash. A lock file in ``.taken`` ensures that only one process uses
the directory. Anything but a regular file is reported once and left alone; symlinks are not followed. All methods
block, and raise ``OSError`` if the directory is unusable.
"""

from __future__ import annotations

import contextlib
import errno
import os
import pwd
import secrets
import shutil
import stat
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from mtaq.config.spool import SpoolOptions
from mtaq.receive.spool_content import InvalidSpoolFile, LineEndingConverter, SpooledContent, parse_spool_file
from mtaq.storage import catalogue
from mtaq.storage.sqlite.file_locks import try_flock

#: An empty file may have just been created by a writer, so wait before rejecting it.
EMPTY_WAIT_S = 10.0

BLOCK_BYTES = 1024 * 1024


class FileStillChanging(Exception):
    """The file is still being written."""


class SpoolFile(NamedTuple):
    """A file to process.

    Attributes:
        path: Its current location.
        name: Its original name.
        size_bytes: Its current size.
        is_claimed: Whether it is already in ``.taken``.
    """

    path: Path
    name: str
    size_bytes: int
    is_claimed: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class SpooledMessage:
    """A message read from the spool directory.

    Attributes:
        parsed_content: The envelope and content.
        directory: The spool directory.
        file: The file name.
        user: The owner's username, or the UID if it has none.
        size_bytes: The file size.
    """

    parsed_content: SpooledContent
    directory: str
    file: str
    user: str
    size_bytes: int


class SpoolDirectory:
    """Claims, reads and disposes of the files in a spool directory."""

    def __init__(
        self,
        options: SpoolOptions,
        directory: str,
        *,
        max_bytes: int,
        strict: bool,
        report: Callable[[str, str], None],
    ) -> None:
        """Set up access to the spool directory. *max_bytes* is the maximum file size.

        The *report* callback receives the path of each rejected file and the reason.
        """
        self._options = options
        self._directory = Path(directory)
        self._claimed_directory = self._directory / catalogue.SPOOL_CLAIMED
        self._max_bytes = max_bytes
        self._strict = strict
        self._on_rejected = report
        self._lock_fd: int | None = None
        self._ignored_files: dict[str, tuple[int, ...]] = {}  # ignored until they change

    def acquire(self) -> bool:
        """Lock the directory; return ``False`` if another process holds the lock."""
        if self._lock_fd is not None and not self._claimed_directory.is_dir():  # the lock's directory was deleted
            self.release()
        if self._lock_fd is None:
            self._claimed_directory.mkdir(mode=0o700, exist_ok=True)
            lock_fd = os.open(
                self._claimed_directory / catalogue.SPOOL_LOCK,
                os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW,
                0o600,
            )
            if not try_flock(lock_fd):
                os.close(lock_fd)
                return False
            self._lock_fd = lock_fd
        return True

    def release(self) -> None:
        """Release the directory lock."""
        if self._lock_fd is not None:
            os.close(self._lock_fd)
            self._lock_fd = None

    def list_pending(self, now: float, limit: int) -> list[SpoolFile]:
        """Return up to *limit* files to process.

        Files that were already claimed come first, followed by new files that are ready, oldest first.
        """
        claimed_files = [
            SpoolFile(Path(entry.path), entry.name.partition(".")[2], entry.stat(follow_symlinks=False).st_size, True)
            for entry in islice(_iter_visible_entries(self._claimed_directory), limit)
        ]
        ready_files = []
        present_names = set()
        for entry in _iter_visible_entries(self._directory):
            present_names.add(entry.name)
            with contextlib.suppress(FileNotFoundError):
                file_stat = entry.stat(follow_symlinks=False)
                if self._is_ready(entry, file_stat, now):
                    ready_files.append(
                        (file_stat.st_mtime_ns, SpoolFile(Path(entry.path), entry.name, file_stat.st_size, False))
                    )
        self._ignored_files = {
            name: signature for name, signature in self._ignored_files.items() if name in present_names
        }
        ready_files.sort(key=lambda item: item[0])
        return claimed_files + [file for _, file in ready_files[: limit - len(claimed_files)]]

    def _is_ready(self, entry: os.DirEntry[str], file_stat: os.stat_result, now: float) -> bool:
        if stat.S_ISDIR(file_stat.st_mode) or self._ignored_files.get(entry.name) == _stat_signature(file_stat):
            return False
        if not stat.S_ISREG(file_stat.st_mode):
            self._ignore_file(Path(entry.path), file_stat, "is not a regular file")
            return False
        wait_s = max(self._options.spool_delay, 0 if file_stat.st_size else EMPTY_WAIT_S)
        return not 0 <= now - file_stat.st_ctime < wait_s  # a future ctime means that the clock was set back

    def _ignore_file(self, path: Path, file_stat: os.stat_result, reason: str) -> None:
        self._ignored_files[path.name] = _stat_signature(file_stat)
        self._on_rejected(_to_display_name(str(path)), reason)

    def claim(self, file: SpoolFile) -> SpoolFile | None:
        """Move a file into ``.taken``; return ``None`` if it has disappeared or cannot be moved."""
        if file.is_claimed:
            return file
        # Make the name unique and keep it within the file name length limit.
        claimed_path = self._claimed_directory / f"{secrets.token_hex(8)}.{os.fsdecode(os.fsencode(file.name)[-200:])}"
        try:
            file.path.rename(claimed_path)
        except FileNotFoundError:
            return None
        except PermissionError as error:  # another user's file in a sticky directory
            self._ignore_file(file.path, file.path.lstat(), f"cannot be moved: {error.strerror}")
            return None
        return file._replace(path=claimed_path, is_claimed=True)

    def read(self, claimed_file: SpoolFile) -> SpooledMessage:
        """Read and parse a claimed file.

        Raises:
            InvalidSpoolFile: The file is not a valid message.
            FileStillChanging: The file changed while it was being read.
        """
        try:
            fd = os.open(claimed_file.path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
        except PermissionError as error:
            raise InvalidSpoolFile(f"the file cannot be read: {error.strerror}") from error
        except OSError as error:
            if error.errno in (errno.ELOOP, errno.ENXIO):
                raise InvalidSpoolFile("the path is not a regular file") from error
            raise
        try:
            initial_stat = os.fstat(fd)
            content = self._read_content(fd, initial_stat)
            if _stat_signature(os.fstat(fd)) != _stat_signature(initial_stat):
                raise FileStillChanging
        finally:
            os.close(fd)
        return SpooledMessage(
            parsed_content=parse_spool_file(content, extract=self._options.spool_extract, strict=self._strict),
            directory=str(self._directory),
            file=_to_display_name(claimed_file.name),
            user=_lookup_username(initial_stat.st_uid),
            size_bytes=initial_stat.st_size,
        )

    def _read_content(self, fd: int, file_stat: os.stat_result) -> bytes:
        if not stat.S_ISREG(file_stat.st_mode):
            raise InvalidSpoolFile("the path is not a regular file")
        if file_stat.st_size > self._max_bytes:
            raise InvalidSpoolFile(f"the file is larger than {self._max_bytes} bytes")
        converter, blocks, remaining_bytes = LineEndingConverter(), [], self._max_bytes + 1
        while remaining_bytes > 0 and (block := os.read(fd, min(BLOCK_BYTES, remaining_bytes))):
            remaining_bytes -= len(block)
            blocks.append(converter.feed(block))
        blocks.append(converter.finish())
        if blocks and not blocks[-1].endswith(b"\r\n") and not b"".join(blocks[-2:]).endswith(b"\r\n"):
            blocks.append(b"\r\n")
        content = b"".join(blocks)
        if not content.strip(b"\r\n"):
            raise InvalidSpoolFile("the file is empty")
        if len(content) > self._max_bytes:
            raise InvalidSpoolFile(f"the file is larger than {self._max_bytes} bytes with CRLF line endings")
        return content

    def finish(self, claimed_file: SpoolFile) -> None:
        """Delete or archive a file whose message is safely queued."""
        if self._options.spool_remove:
            claimed_file.path.unlink(missing_ok=True)
        else:
            done_directory = self._directory / catalogue.SPOOL_DONE
            done_directory.mkdir(exist_ok=True)
            _move_file(claimed_file.path, done_directory, claimed_file.name)

    def reject(self, claimed_file: SpoolFile, reason: str) -> None:
        """Move a rejected file to the failure directory with a ``.reason`` file.

        If there is no failure directory, the file is moved back to the spool directory.
        """
        if self._options.spool_fail_directory is None:
            path = _move_file(claimed_file.path, self._directory, claimed_file.name)
            self._ignore_file(path, path.lstat(), reason)
            return
        path = _move_file(claimed_file.path, Path(self._options.spool_fail_directory), claimed_file.name)
        self._on_rejected(_to_display_name(str(path)), reason)
        reason_file = path.with_name(os.fsdecode(os.fsencode(path.name)[:240]) + ".reason")
        reason_file.write_text(f"{reason}\n", "utf-8", errors="replace")


def _iter_visible_entries(directory: Path) -> Iterator[os.DirEntry[str]]:
    """Yield the entries of *directory*, skipping dotfiles, which are temporary or our own."""
    with os.scandir(directory) as entries:
        yield from (entry for entry in entries if not entry.name.startswith("."))


def _stat_signature(file_stat: os.stat_result) -> tuple[int, ...]:
    return file_stat.st_ino, file_stat.st_size, file_stat.st_mtime_ns, file_stat.st_mode


def _to_display_name(name: str) -> str:
    """Convert a file name, which can hold arbitrary bytes, to valid Unicode."""
    return os.fsencode(name).decode("utf-8", "replace")


def _lookup_username(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def _move_file(source: Path, directory: Path, name: str) -> Path:
    """Move a file into a directory under the given name, adding a numeric suffix if that name is taken."""
    target = _reserve_name(directory, name)
    try:
        source.rename(target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            target.unlink(missing_ok=True)
            raise
        shutil.copyfile(source, target, follow_symlinks=False)
        source.unlink()
    return target


def _reserve_name(directory: Path, name: str) -> Path:
    for suffix in range(1_000_000):
        target = directory / (f"{os.fsdecode(os.fsencode(name)[:240])}.{suffix}" if suffix else name)
        with contextlib.suppress(FileExistsError):
            os.close(os.open(target, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600))
            return target
    raise FileExistsError(errno.EEXIST, "too many files with the same name", str(directory / name))
