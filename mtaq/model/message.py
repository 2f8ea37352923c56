# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Types for a message's origin and for parsed outbox messages."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal, NamedTuple

from mtaq.model.dkim_property import DkimRequest
from mtaq.model.dsn import EMPTY_DSN_REQUEST, DsnRequest
from mtaq.model.script_decision import ScriptDecision
from mtaq.model.stored_key import StoredKey

Body = Literal["7bit", "8bitmime", "binarymime"]
Security = Literal["optional", "opportunistic", "required", "verified"]


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientCertificate:
    """A TLS client certificate.

    Attributes:
        subject: The human-readable subject.
        verified: Whether it is currently valid and signed by a CA that the port trusts.
    """

    subject: str
    verified: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsInfo:
    """The TLS parameters of a session.

    Attributes:
        version: For example, ``TLSv1.3``.
        cipher: The OpenSSL cipher name.
        client_cert: The client certificate, if one was presented.
    """

    version: str
    cipher: str
    client_cert: ClientCertificate | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ConnectionInfo:
    """The connection that a message arrived on; ``connection`` in the JSON.

    Attributes:
        helo: The client's EHLO or HELO name.
        tls: ``None`` for plaintext sessions.
        user: The authenticated user, if any.
        proxy: The IP and port of the PROXY protocol peer, if any.
    """

    local_ip: str
    local_port: int
    remote_ip: str
    remote_port: int
    helo: str
    tls: TlsInfo | None = None
    user: str | None = None
    proxy: tuple[str, int] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class SpoolFileInfo:
    """The spool file that a message came from; ``spool`` in the JSON.

    Attributes:
        user: The file owner's username, or the UID if it has none.
    """

    directory: str
    file: str
    user: str
    size_bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Smarthost:
    """A relay host to use instead of the recipient's MX hosts.

    Attributes:
        username: The SMTP AUTH user (RFC 4954), if any.
        password: The SMTP AUTH password. Secret.
        security: The required TLS level; ``None`` for the default.
    """

    hostname: str
    port: int = 25
    username: str | None = None
    password: str | None = field(default=None, repr=False)
    security: Security | None = None


class StoredBody(NamedTuple):
    """A message body that is streamed from the message store on demand.

    Attributes:
        size_bytes: The body size.
        blocks: Returns a blocking iterator. Corruption raises ``StoreError`` before the last block is yielded, so a
            complete read is always intact.
        stream: The async equivalent of ``blocks``.
        key: Identifies the body: equal keys mean equal bytes. ``None`` if unknown.
        stream_unverified: A faster ``stream``, if there is one, which skips the checksum and any normalization.
        is_ascii: Whether the body is known to have no 8-bit bytes.
    """

    size_bytes: int
    blocks: Callable[[], Iterator[bytes]]
    stream: Callable[[], AsyncIterator[bytes]]
    key: StoredKey | None = None
    stream_unverified: Callable[[], AsyncIterator[bytes]] | None = None
    is_ascii: bool = False

    async def read(self, header: bytes) -> bytes:
        """Return *header* followed by the whole body. Raises ``StoreError`` if the body cannot be read."""
        blocks = [header]
        async for block in self.stream():
            blocks.append(block)
        return b"".join(blocks)


@dataclass(frozen=True, slots=True, kw_only=True)
class OutboxMessage:
    """A parsed outbox message.

    Attributes:
        properties: The full JSON object except the content, including unknown properties. May contain secrets.
        copy_id: The ID of this copy (see ``mtaq.model.copies``), once a delivery worker has read the message.
        envelope: The unvalidated envelope sender; empty for the null sender.
        recipient: The unvalidated recipient.
        content: The bytes to send, with their original line endings. If ``key`` is set, this holds only the headers,
            and is empty until they are loaded.
        key: The message store key, if the content is stored.
        stored: The stored body that follows ``content``, once it is resolved.
        attempts: Attempts so far (the length of ``results``).
        due_at: The earliest delivery time; ``None`` means immediately.
        seen_at: When a delivery worker first saw the message; ``None`` if this is the first time.
        expires_at: ``maxdelivertime``; ``None`` for the configured default.
        max_attempts: ``None`` for the configured default; 0 means unlimited.
        retries_s: Retry intervals; ``None`` for the configured default.
        ips: The requested source IPs.
        pool: The requested IP pool, used if ``ips`` is empty.
        route: The name of the requested route, used if there is no ``smarthost``.
        tags: Sender-defined labels.
        local_ip: The IP that the message was received on (``connection.local-ip``).
        body: The BODY type. ``binarymime`` requires BDAT and keeps its line endings.
        queues: Result queue overrides; a ``None`` value disables that queue.
        requiretls: Whether REQUIRETLS applies (RFC 8689).
        header_edits: The ``headers`` edits to apply before sending.
        dkim: The requested signatures.
        dsn: The sender's DSN parameters (RFC 3461).
        idempotency_key: Suppresses later messages with the same key.
        idempotency_scope: The namespace of ``idempotency_key``; empty for the global one.
        template: The unrendered MIME template or message object, kept after rendering; ``None`` for literal content.
        data: Template variables; ``None`` disables templating.
        inline_css: Whether to inline CSS into the HTML elements.
        decision: What a script wants done with the message instead of delivering it.
    """

    properties: Mapping[str, Any] = field(repr=False)
    message_id: str = ""
    copy_id: str = ""
    envelope: str
    recipient: str
    content: bytes = field(repr=False)
    key: StoredKey | None = None
    stored: StoredBody | None = field(default=None, repr=False, compare=False)
    attempts: int = 0
    due_at: datetime | None = None
    seen_at: datetime | None = None
    expires_at: datetime | None = None
    max_attempts: int | None = None
    retries_s: tuple[int, ...] | None = None
    ips: tuple[str, ...] = ()
    pool: str | None = None
    route: str | None = None
    tags: tuple[str, ...] = ()
    local_ip: str | None = None
    body: Body | None = None
    smtputf8: bool = False
    requiretls: bool = False
    security: Security | None = None
    smarthost: Smarthost | None = None
    priority: int = 0
    keep_content: bool = False
    queues: Mapping[str, str | None] = field(default_factory=dict)
    header_edits: Mapping[str, Any] | None = None
    dkim: tuple[DkimRequest, ...] = ()
    dsn: DsnRequest = EMPTY_DSN_REQUEST
    idempotency_key: str | None = None
    idempotency_scope: str = ""
    template: bytes | Mapping[str, Any] | None = field(default=None, repr=False)
    data: Mapping[str, Any] | None = field(default=None, repr=False)
    inline_css: bool = False
    decision: ScriptDecision | None = None

    @property
    def size_bytes(self) -> int:
        """The approximate content size."""
        if self.key is None or self.key.size_bytes is None:
            return len(self.content)
        return len(self.content) + self.key.size_bytes - self.key.header_bytes
