"""The exception hierarchy.

Expected outcomes are return values (``mtaq.model.outcome``). Adapters wrap library exceptions in one of these classes.
"""

from __future__ import annotations

import errno
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from mtaq.model.reply import Reply


class MtaqError(Exception):
    """Base class for mtaq's exceptions."""


class ConfigError(MtaqError):
    """An invalid configuration value.

    Attributes:
        source: A file path, ``environment`` or ``command line``.
        line: The line number, if the source is a file.
        key: The configuration key, if known.
        problem: What is wrong and what was expected.
    """

    def __init__(self, problem: str, *, source: str = "", line: int | None = None, key: str | None = None) -> None:
        self.problem = problem
        self.source = source
        self.line = line
        self.key = key
        location = f"{source}:{line}" if line is not None else source
        super().__init__(": ".join(part for part in (location, key, problem) if part))


class ProtocolError(MtaqError):
    """An SMTP protocol violation."""


class LocalProtocolError(ProtocolError):
    """A protocol violation by mtaq itself, which is a bug."""


class RemoteProtocolError(ProtocolError):
    """A protocol violation by the peer.

    Attributes:
        reply: The reply to send; ``None`` if the peer is a server or should just be disconnected.
    """

    def __init__(self, message: str, reply: Reply | None = None) -> None:
        super().__init__(message)
        self.reply = reply


class BrokerError(MtaqError):
    """A queue operation failed."""


class BrokerUnavailable(BrokerError):
    """The broker is down, blocked or timing out. A retry may succeed."""


class QueueFull(BrokerUnavailable):
    """The embedded queue's disk is nearly full; the remaining space is reserved for draining the queues."""


class UnconfirmedPublish(BrokerError):
    """The broker rejected, returned or did not confirm a message, so it must be treated as not stored."""


class TooLarge(UnconfirmedPublish):
    """A message exceeds the broker's size limit. A retry cannot succeed."""


class TopologyMismatch(BrokerError):
    """A queue or exchange already exists with incompatible arguments."""


class AccessRefused(TopologyMismatch):
    """The broker user lacks permission to inspect or declare a queue."""


class StoreError(MtaqError):
    """A message store operation failed."""


class StoreUnavailable(StoreError):
    """The store is down, full or timing out. A retry may succeed."""


class StoreFull(StoreUnavailable):
    """The store is out of space."""


class ContentLost(StoreError):
    """The store is reachable, but the content is missing or corrupt."""


class BadMessage(MtaqError):
    """A message is invalid, or its content is missing or cannot be decoded.

    For an outbox message, the error text becomes its dead-letter reason.
    """


class ClaimConflict(MtaqError):
    """Another process may be handling the message, so this one must not send it."""


class ShuttingDown(Exception):
    """No attempt was made: the worker is stopping or lost the broker, or no connection slot became free in time."""


class ResolverError(MtaqError):
    """A DNS lookup returned no usable answer."""


class NoSuchDomain(ResolverError):
    """The domain does not exist or has no mail server.

    Attributes:
        null_mx: Whether the domain publishes a null MX (RFC 7505).
    """

    def __init__(self, message: str, *, null_mx: bool = False) -> None:
        super().__init__(message)
        self.null_mx = null_mx


class ResolverTimeout(ResolverError):
    """A DNS query timed out or returned SERVFAIL. A retry may succeed."""


class SourceUnusable(OSError):
    """An outbound connection cannot be bound to the requested source IP on this host."""


class OutOfFiles(ResolverTimeout):
    """No socket could be opened. This is a temporary local failure, unrelated to the remote host."""


def describe_error(error: BaseException) -> str:
    """Return the text of *error*, which is never empty. The ``TimeoutError`` of ``asyncio`` has none of its own."""
    return str(error) or ("timed out" if isinstance(error, TimeoutError) else type(error).__name__)


def is_out_of_files(error: OSError) -> bool:
    """Return whether *error* means that file descriptors or socket memory ran out."""
    return error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
