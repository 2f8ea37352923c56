"""The sink's output: a Maildir of accepted messages, a JSON log, and a line per message on standard output.

Write failures raise ``OSError``, and the message is then not accepted.
"""

from __future__ import annotations

import hashlib
import os
import platform
import sys
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import orjson

from mtaq.model.address import format_address
from mtaq.model.message import TlsInfo
from mtaq.protocols.smtp.server_events import MailTransaction

#: How many messages a trial Maildir keeps.
MAX_TRIAL_MESSAGES = 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class SinkSessionInfo:
    """The endpoints of a session and what is known about the client so far.

    Attributes:
        connection: The connection ID, unique within this run of the sink.
        helo: The client's EHLO name; empty before EHLO.
        user: The authenticated user, if any.
        message: The number of the current transaction on this connection, from 1; 0 if there is none.
        submitter: The AUTH= parameter of MAIL, or ``None``.
    """

    connection: str
    local_ip: str
    local_port: int
    remote_ip: str
    remote_port: int
    helo: str = ""
    tls: TlsInfo | None = None
    user: str | None = None
    message: int = 0
    submitter: str | None = None


class Maildir:
    """A maildir(5) directory with one file per message. Files appear in ``new`` only when they are complete.

    With *max_messages*, the oldest messages are deleted to make room.
    """

    def __init__(self, path: Path, *, max_messages: int | None = None) -> None:
        self._path = path
        for directory in ("tmp", "new", "cur"):
            (path / directory).mkdir(parents=True, exist_ok=True)
        self._prefix = f"{time.time():.6f}.{os.getpid()}"
        self._host = platform.node().replace("/", "_").replace(":", "_")
        self._message_count = 0
        self._max_messages = max_messages
        self._kept_names = deque(sorted(os.listdir(path / "new")) if max_messages else ())

    def store(self, content: bytes) -> str:
        """Store *content*, byte for byte, and return the file's name. Names sort in the order of arrival."""
        self._message_count += 1
        name = f"{self._prefix}_{self._message_count:09d}.{self._host}"
        (self._path / "tmp" / name).write_bytes(content)
        os.rename(self._path / "tmp" / name, self._path / "new" / name)
        if self._max_messages:
            self._kept_names.append(name)
            while len(self._kept_names) > self._max_messages:
                (self._path / "new" / self._kept_names.popleft()).unlink(missing_ok=True)
        return name


class SinkRecorder:
    """Records accepted messages and session events.

    Args:
        maildir: The directory to store messages in; ``None`` discards them.
        log: The JSON Lines log file, or ``None``.
        verbose: Whether to print a line for each message.
        log_all: Whether to log connections, rejections and faults as well as messages.
        is_trial: Whether the web console reads the Maildir, which then keeps only the latest messages.

    Attributes:
        is_trial: Whether replies must name the message's file, so that the console can find it.
        count: The number of accepted messages.
        log_all: Whether session events are logged; always false if there is no log file.
    """

    def __init__(
        self, *, maildir: Path | None, log: Path | None, verbose: bool, log_all: bool = False, is_trial: bool = False
    ) -> None:
        max_messages = MAX_TRIAL_MESSAGES if is_trial else None
        self._maildir = Maildir(maildir, max_messages=max_messages) if maildir is not None else None
        self.is_trial = is_trial
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC
        self._log_fd = os.open(log, flags, 0o644) if log is not None else None
        self._verbose = verbose
        self._run_id = f"{time.time_ns() // 1000:x}"
        self._connection_count = 0
        self.log_all = log_all and log is not None
        self.count = 0

    def next_connection_id(self) -> str:
        """Allocate an ID for a new connection."""
        self._connection_count += 1
        return f"{self._run_id}.{self._connection_count}"

    def store_message(
        self, get_info: Callable[[], SinkSessionInfo], transaction: MailTransaction, content: bytes
    ) -> str | None:
        """Store and log one message, and return the name of its file, if any, which is then complete."""
        file_name = self._maildir.store(content) if self._maildir is not None else None
        if self._log_fd is not None:
            self._write("message", get_info(), _build_message_fields(transaction, content, file_name))
        self.count += 1
        if self._verbose:
            self._print_transaction(transaction, len(content))
        return file_name

    def log_event(self, event: str, info: SinkSessionInfo, **fields: Any) -> None:
        """Log a session event, if ``log_all`` is set."""
        if self.log_all:
            self._write(event, info, fields)

    def _write(self, event: str, info: SinkSessionInfo, fields: dict[str, Any]) -> None:
        if self._log_fd is not None:
            os.write(self._log_fd, orjson.dumps({"event": event, **_build_session_fields(info), **fields}) + b"\n")

    def _print_transaction(self, transaction: MailTransaction, size_bytes: int) -> None:
        paths = ", ".join(f"<{path}>" for path in transaction.forward_paths[:10])
        suffix = "" if len(transaction.forward_paths) <= 10 else f" and {len(transaction.forward_paths) - 10} more"
        try:
            print(
                f"{size_bytes} bytes from <{format_address(transaction.reverse_path)}> to {paths}{suffix}", flush=True
            )
        except BrokenPipeError:
            # The reader closed the pipe. The message is already stored, so it must still be accepted.
            self._verbose = False
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _build_session_fields(info: SinkSessionInfo) -> dict[str, Any]:
    fields: dict[str, Any] = {
        "time": datetime.now(UTC).isoformat(timespec="microseconds"),
        "connection": info.connection,
        "local-ip": info.local_ip,
        "local-port": info.local_port,
        "remote-ip": info.remote_ip,
        "remote-port": info.remote_port,
        "helo": info.helo,
        "tls": {"version": info.tls.version, "cipher": info.tls.cipher} if info.tls is not None else None,
        "user": info.user,
    }
    if info.message:
        fields["message"] = info.message
    if info.submitter is not None:
        fields["auth"] = info.submitter
    return fields


def _build_message_fields(transaction: MailTransaction, content: bytes, file_name: str | None) -> dict[str, Any]:
    fields: dict[str, Any] = {
        "reverse-path": format_address(transaction.reverse_path),
        "forward-paths": [str(path) for path in transaction.forward_paths],
        "declared-size": transaction.size_bytes,
        "body": transaction.body,
        "smtputf8": transaction.smtputf8,
        "requiretls": transaction.requiretls,
        "size": len(content),
        "sha256": hashlib.sha256(content).hexdigest(),
        "file": file_name,
    }
    dsn = _build_dsn_fields(transaction)
    return {**fields, "dsn": dsn} if dsn else fields


def _build_dsn_fields(transaction: MailTransaction) -> dict[str, Any]:
    """Return RET and ENVID, and NOTIFY and ORCPT for each recipient, omitting absent parameters."""
    dsn: dict[str, Any] = {"ret": transaction.ret, "envid": transaction.envid}
    for index, request in transaction.dsn.items():
        parameters = {"notify": request.notify, "orcpt": request.orcpt}
        recipients = dsn.setdefault("recipients", {})
        recipients[str(transaction.forward_paths[index])] = {key: value for key, value in parameters.items() if value}
    return {key: value for key, value in dsn.items() if value}
