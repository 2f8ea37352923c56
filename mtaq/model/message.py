# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Where a message came from, and what delivery finds in the outbox."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal, NamedTuple

from mtaq.model.dkim_property import DkimRequest
from mtaq.model.dsn import NOTHING_ASKED, DsnRequest
from mtaq.model.stored_key import StoredKey

Body = Literal["7bit", "8bitmime", "binarymime"]
Security = Literal["optional", "opportunistic", "required", "verified"]


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientCertificate:
    """The certificate that a client showed.

    Attributes:
        subject: Whom it names, as text for people.
        verified: Signed by one of the authorities that the port trusts, and in date.
    """

    subject: str
    verified: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsFacts:
    """What TLS the session has.

    Attributes:
        version: Such as ``TLSv1.3``.
        cipher: Its name in OpenSSL.
        client_cert: ``None`` when the client showed none, or was not asked.
    """

    version: str
    cipher: str
    client_cert: ClientCertificate | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ConnectionFacts:
    """The session a message came by; ``connection`` in the JSON.

    Attributes:
        helo: The client's name for itself, as it stood in EHLO or HELO.
        tls: ``None`` when the session is in clear.
        user: Who logged in, or ``None``.
        proxy: IP address and port of the proxy that told us the rest; ``None`` without one.
    """

    local_ip: str
    local_port: int
    remote_ip: str
    remote_port: int
    helo: str
    tls: TlsFacts | None = None
    user: str | None = None
    proxy: tuple[str, int] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class SpoolFacts:
    """The file that a message came in; ``spool`` in the JSON.

    Attributes:
        directory: The spool directory.
        file: The file's name in it.
        user: Who owned it: a name, or a number without one.
        size_bytes: Size of the file.
    """

    directory: str
    file: str
    user: str
    size_bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Smarthost:
    """Where a message goes instead of its recipient's mail hosts.

    Attributes:
        username: For a login (RFC 4954); ``None`` for none.
        password: Likewise. Secret.
        security: What is demanded there; ``None`` for what holds otherwise.
    """

    hostname: str
    port: int = 25
    username: str | None = None
    password: str | None = field(default=None, repr=False)
    security: Security | None = None


class StoredBody(NamedTuple):
    """What follows the header section of a message whose content is in the message store: fetched while it is used.

    Attributes:
        size_bytes: Octets.
        blocks: Begins to fetch it, for a thread. ``StoreError`` comes at the latest in the place of the last block, so
            what ends without one is what was put there.
        stream: The same, for a task.
    """

    size_bytes: int
    blocks: Callable[[], Iterator[bytes]]
    stream: Callable[[], AsyncIterator[bytes]]


@dataclass(frozen=True, slots=True, kw_only=True)
class OutboxMessage:
    """One message of the outbox, understood.

    Attributes:
        properties: The whole JSON object, unknown properties included, without the content's. It may hold secrets.
        envelope: Reverse-path as written; empty for the null one. Not yet validated.
        recipient: Forward-path as written, likewise.
        content: The bytes to send, line ends as the JSON had them. With ``key`` it is the header section, and empty as
            long as only the message store has that.
        key: What the message store has of it; ``None`` when the JSON has all.
        stored: What follows ``content``; ``None`` when nothing does, and before it was asked for.
        attempts: Attempts made so far (items of ``results``).
        due_at: Not before this moment; ``None`` for at once.
        seen_at: First pick-up by delivery; ``None`` when this is it.
        expires_at: ``maxdelivertime``; ``None`` for what the configuration says.
        max_attempts: ``None`` for what the configuration says; 0 is unlimited.
        retries_s: Seconds after the first, second … failure; ``None`` for the configuration's.
        ips: Source addresses asked for.
        pool: Name of the set of source addresses asked for, when there are no ``ips``.
        tags: Words of the sender's.
        local_ip: Address the message was accepted on (``connection.local-ip``), or ``None``.
        body: ``binarymime`` content goes out by BDAT only, and its line ends are its own.
        queues: ``queues``: a name, or ``None`` for off; what is absent is as configured.
        requiretls: It may only go by TLS, to servers that promise the same (RFC 8689).
        header_edits: ``headers``: the edits to make before sending.
        dkim: Signatures that it asks for.
        dsn: What the sender wants to be told (RFC 3461).
        idempotency_key: Another message with the same one is not sent; ``None`` for none.
        idempotency_scope: Namespace of ``idempotency_key``; empty for the global one.
        template: What the content is yet to be made of, as the JSON has it: a message with templates, or an object that
            describes one. It stays when the content is made. ``None`` when the JSON has the content itself.
        data: Values for its templates; ``None`` when its texts are none.
        inline_css: Are the styles of its HTML to be moved to the elements?
    """

    properties: Mapping[str, Any] = field(repr=False)
    message_id: str = ""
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
    dsn: DsnRequest = NOTHING_ASKED
    idempotency_key: str | None = None
    idempotency_scope: str = ""
    template: bytes | Mapping[str, Any] | None = field(default=None, repr=False)
    data: Mapping[str, Any] | None = field(default=None, repr=False)
    inline_css: bool = False

    @property
    def size_bytes(self) -> int:
        """Octets of the content, about."""
        if self.key is None or self.key.size_bytes is None:
            return len(self.content)
        return len(self.content) + self.key.size_bytes - self.key.header_bytes
