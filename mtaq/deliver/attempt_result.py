# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""The result of a delivery attempt, before it is classified as delivered, deferred or failed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from mtaq.deliver.tls.session import TlsSession
from mtaq.model.errors import ContentLost, MtaqError, StoreError
from mtaq.model.outcome import ResultCode, State
from mtaq.model.reply import Reply
from mtaq.telemetry.transcript import Chunk


class PeerInfo(NamedTuple):
    """Details of an outbound connection. All fields but the last two appear in the published result.

    Attributes:
        host: MX hostname.
        mta: Hostname in the server's greeting.
        source: Local IP.
        destination: Remote IP.
        tls_policy: ``none``, ``opportunistic``, ``required``, ``verified``, ``dane`` or ``mta-sts``.
        cipher: ``None`` without TLS.
        certificate: ``None`` without TLS.
        authentication: The SMTP AUTH mechanism used, if any.
        dsn: Whether the server advertised DSN.
        messages: Transactions on the connection, including this one.
        sent_connection: Total bytes sent on the connection.
        sent_data: Content bytes sent in this transaction.
        sessions: TLS handshakes made while connecting, including failed ones.
        transcript: The SMTP transcript, for the message history.
    """

    host: str
    mta: str | None = None
    source: str | None = None
    destination: str | None = None
    tls_policy: str | None = None
    cipher: Mapping[str, Any] | None = None
    certificate: Mapping[str, Any] | None = None
    authentication: str | None = None
    dsn: bool | None = None
    messages: int | None = None
    sent_connection: int | None = None
    sent_data: int | None = None
    sessions: tuple[TlsSession, ...] = ()
    transcript: Sequence[Chunk] = ()


@dataclass(slots=True, kw_only=True, unsafe_hash=True)
class AttemptResult:
    """The result of an attempt. Messages can share an instance, so copy it before changing it.

    Attributes:
        state: The stage at which the attempt ended.
        result: The type of result, such as ``accepted`` or ``timeout``.
        code: Remote or local reply code; ``None`` if there was no reply.
        status: Enhanced status code.
        description: The reply text or a local error message.
        final: Whether the failure is permanent.
        try_next_source: Whether another source IP might succeed.
        stale: Whether a reused connection failed before any content was sent.
        peer: ``None`` if no server was reached.
        is_local: Whether we generated the reply because the server's EHLO response ruled the message out.
        suppress_dsn: Send no bounce, because the message is a duplicate, was cancelled or is suppressed for its list.
        reason: The ``reason`` to log; empty for the default.
        site: The destination site; empty if the attempt ended before routing.
        changes: Message properties set by a response pattern; a ``None`` value removes a property.
        retry_after_s: Overrides the normal retry interval.
    """

    state: State
    result: ResultCode
    code: int | None = None
    status: str | None = None
    description: str
    final: bool = False
    try_next_source: bool = False
    stale: bool = False
    peer: PeerInfo | None = None
    is_local: bool = False
    suppress_dsn: bool = False
    reason: str = ""
    site: str = ""
    changes: Mapping[str, Any] | None = None
    retry_after_s: int | None = None

    @property
    def has_remote_reply(self) -> bool:
        """Whether the description is a reply from the remote server."""
        return self.code is not None and self.peer is not None and not self.is_local


def result_from_reply(
    state: State, reply: Reply, peer: PeerInfo | None = None, *, stale: bool = False
) -> AttemptResult:
    """Convert an SMTP reply to a result; only a positive reply to the content counts as accepted.

    Rejections before MAIL concern our IP or credentials rather than the message, so they are never permanent.
    """
    is_accepted = state == "message" and reply.code < 300
    return AttemptResult(
        state=state,
        result="accepted" if is_accepted else "error",
        code=reply.code,
        status=reply.status,
        description=reply.text,
        final=reply.is_permanent and state not in ("intro", "ehlo", "auth"),
        stale=stale,
        peer=peer,
    )


def result_from_store_error(error: StoreError) -> AttemptResult:
    """Return the result for a message whose stored content is unavailable, missing or corrupt."""
    is_lost = isinstance(error, ContentLost)
    return AttemptResult(
        state="storage", result="error" if is_lost else "timeout", code=451, status="4.3.0", description=str(error)
    )


class HostFailure(MtaqError):
    """No usable connection could be opened; every message waiting for it fails with the same ``result``."""

    def __init__(self, result: AttemptResult, cause: Exception | None = None) -> None:
        super().__init__(result.description)
        self.__cause__ = cause  # mypyc ignores ``from``; this also hides a context that may contain a password
        self.result = result
