# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Parse a server's EHLO extensions and build the matching MAIL, RCPT and AUTH commands.

Supports SIZE (RFC 1870), 8BITMIME (RFC 6152), SMTPUTF8 (RFC 6531), BINARYMIME (RFC 3030), REQUIRETLS (RFC 8689) and DSN
(RFC 3461). DSN parameters are relayed unchanged and never added. Without SMTPUTF8, domains become A-labels;
``find_incompatibility`` reports addresses with no ASCII form. Content conversion happens earlier, in
``Transaction.prepare_for_peer``.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from mtaq.model.address import Address
from mtaq.model.errors import LocalProtocolError
from mtaq.model.reply import Reply, reply
from mtaq.protocols.smtp.dsn import RecipientDsn, encode_orcpt, encode_xtext
from mtaq.protocols.smtp.grammar import to_a_label_domain

if TYPE_CHECKING:
    from mtaq.model.message import Body, StoredBody

OnContent = Callable[[], Awaitable[None] | None]

_NO_DSN_PARAMETERS: Final = RecipientDsn()

#: The result for a REQUIRETLS message when the server lacks the extension.
NO_REQUIRETLS: Final = reply(550, "5.7.30", "the remote server does not support REQUIRETLS")

#: RFC 4954 §4: the whole AUTH command line is limited to 512 octets.
MAX_INITIAL_RESPONSE: Final = 500


@dataclass(frozen=True, slots=True, kw_only=True)
class Transaction:
    """An outbound mail transaction.

    Attributes:
        reverse_path: ``None`` for the null reverse-path.
        forward_paths: One or more recipients, each of which gets its own reply.
        content: Not dot-stuffed; has CRLF line endings unless *body* is ``binarymime``.
        stored: The rest of the content, streamed from the message store; ``None`` if *content* is complete.
        stored_bytes: The size of *stored*.
        body: The declared body type, or ``None`` to detect 8-bit content.
        smtputf8: Whether the message was submitted with SMTPUTF8.
        requiretls: Whether every hop must use TLS (RFC 8689).
        prepare_for_peer: Converts and signs the message for a specific server; ``None`` if it is ready to send.
        extra_bytes: The estimated number of octets that preparation adds.
        on_content: Called before the first octet of content is sent. If it returns an awaitable, sending waits for it.
        on_finished: Set by preparation, and called when the transaction has ended in any way.
        ret: The sender's RET parameter, if any.
        envid: The sender's decoded ENVID parameter, if any.
        dsn: NOTIFY and ORCPT per recipient; may be shorter than *forward_paths*.
        copies: How many recipients the message was submitted for; ``None`` if there were several but the number is
            unknown.
        is_combinable: Whether it may share a transaction with identical messages.
        option_names: Must be equal for messages that share a transaction.
    """

    reverse_path: Address | None
    forward_paths: tuple[Address, ...]
    content: bytes
    stored: StoredBody | None = field(default=None, repr=False, compare=False)
    stored_bytes: int = 0
    body: Body | None = None
    smtputf8: bool = False
    requiretls: bool = False
    prepare_for_peer: Callable[[Transaction, PeerExtensions], Awaitable[Transaction]] | None = field(
        default=None, repr=False, compare=False
    )
    extra_bytes: int = 0
    on_content: OnContent | None = field(default=None, repr=False, compare=False)
    on_finished: Callable[[], None] | None = field(default=None, repr=False, compare=False)
    ret: str | None = None
    envid: str | None = None
    dsn: tuple[RecipientDsn, ...] = ()
    copies: int | None = 1
    is_combinable: bool = True
    option_names: tuple[str, ...] = ()

    @property
    def size_bytes(self) -> int:
        """The estimated size of the content as sent."""
        return len(self.content) + self.stored_bytes + self.extra_bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerExtensions:
    """The extensions that a server advertised.

    Attributes:
        size_bytes: The maximum message size, or ``None`` for no limit (RFC 1870 §4).
        size: Whether SIZE was advertised, with or without a limit.
        auth: SASL mechanisms, in upper case (RFC 4954).
        max_recipients: The limit per transaction (RFC 9422 RCPTMAX), if any.
        max_transactions: The limit per connection (MAILMAX), if any.
        max_recipient_domains: The limit on different recipient domains (RCPTDOMAINMAX), if any.
    """

    pipelining: bool = False
    size: bool = False
    size_bytes: int | None = None
    eightbitmime: bool = False
    smtputf8: bool = False
    chunking: bool = False
    binarymime: bool = False
    starttls: bool = False
    dsn: bool = False
    requiretls: bool = False
    auth: frozenset[str] = frozenset()
    max_recipients: int | None = None
    max_transactions: int | None = None
    max_recipient_domains: int | None = None


def parse_extensions(lines: Sequence[str]) -> PeerExtensions:
    """Parse the extension lines of an EHLO reply, ignoring unknown keywords (RFC 5321 §4.1.1.1)."""
    keywords = {}
    for line in lines:
        keyword, _, parameters = line.partition(" ")
        keywords[keyword.upper()] = parameters
    limits = {}
    for limit in keywords.get("LIMITS", "").upper().split():
        name, _, value = limit.partition("=")
        limits[name] = _parse_limit(value)
    return PeerExtensions(
        pipelining="PIPELINING" in keywords,
        size="SIZE" in keywords,
        size_bytes=_parse_limit(keywords.get("SIZE", "").strip()),  # RFC 1870 §4: 0 means that no limit is in force
        eightbitmime="8BITMIME" in keywords,
        smtputf8="SMTPUTF8" in keywords,
        chunking="CHUNKING" in keywords,
        binarymime="BINARYMIME" in keywords,
        starttls="STARTTLS" in keywords,
        dsn="DSN" in keywords,
        requiretls="REQUIRETLS" in keywords,
        auth=frozenset(keywords.get("AUTH", "").upper().split()),
        max_recipients=limits.get("RCPTMAX"),
        max_transactions=limits.get("MAILMAX"),
        max_recipient_domains=limits.get("RCPTDOMAINMAX"),
    )


def _parse_limit(text: str) -> int | None:
    """Parse an advertised limit; return ``None`` if it is missing, zero or not a number."""
    return (int(text) or None) if text.isascii() and text.isdigit() and len(text) <= 20 else None


class AuthCommands(NamedTuple):
    """A SASL mechanism and the lines to send for it, one per server reply."""

    mechanism: str
    lines: tuple[bytes, ...]


def build_auth_commands(user: str, password: str, peer: PeerExtensions, is_token: bool = False) -> AuthCommands | None:
    """Build the AUTH commands, or return ``None`` if the server offers no suitable mechanism.

    PLAIN (RFC 4616) is preferred to LOGIN.
    If *is_token* is true, the password is an OAuth2 access token and the mechanism is XOAUTH2.
    """
    if is_token:
        # Tokens exceed the command line limit. A rejection can start with another challenge, which takes an empty line.
        lines = (b"AUTH XOAUTH2\r\n", encode_xoauth2(user, password) + b"\r\n", b"\r\n")
        return AuthCommands("XOAUTH2", lines) if "XOAUTH2" in peer.auth else None
    if "PLAIN" in peer.auth:
        response = b64encode(f"\0{user}\0{password}".encode())
        if len(response) <= MAX_INITIAL_RESPONSE:
            return AuthCommands("PLAIN", (b"AUTH PLAIN %b\r\n" % response,))
        return AuthCommands("PLAIN", (b"AUTH PLAIN\r\n", response + b"\r\n"))
    if "LOGIN" in peer.auth:
        responses = (b64encode(text.encode()) + b"\r\n" for text in (user, password))
        return AuthCommands("LOGIN", (b"AUTH LOGIN\r\n", *responses))
    return None


def encode_xoauth2(user: str, token: str) -> bytes:
    """Return the base64 client response of XOAUTH2."""
    return b64encode(f"user={user}\x01auth=Bearer {token}\x01\x01".encode())


def find_incompatibility(transaction: Transaction, peer: PeerExtensions) -> Reply | None:
    """Return a locally generated rejection if the server cannot accept this transaction, otherwise ``None``."""
    if transaction.requiretls and not peer.requiretls:
        return NO_REQUIRETLS
    if transaction.body == "binarymime" and not (peer.chunking and peer.binarymime):
        return reply(554, "5.6.1", "the remote server does not accept binary content (BINARYMIME)")
    if peer.size_bytes is not None and len(transaction.content) + transaction.stored_bytes > peer.size_bytes:
        return reply(552, "5.3.4", f"the message exceeds the remote server's size limit of {peer.size_bytes} bytes")
    if not peer.smtputf8 and not all(_has_ascii_form(path) for path in _list_paths(transaction)):
        return reply(553, "5.6.7", "the address is not ASCII, and the remote server does not support SMTPUTF8")
    return None


def should_use_bdat(transaction: Transaction, peer: PeerExtensions) -> bool:
    """Return whether to use BDAT instead of DATA.

    BDAT is used for binary content, and for content without a final CRLF, because DATA would add one.
    """
    if transaction.body == "binarymime":
        return True
    content = transaction.content
    return peer.chunking and bool(content) and transaction.stored is None and not content.endswith(b"\r\n")


def build_envelope_commands(transaction: Transaction, peer: PeerExtensions) -> tuple[bytes, list[bytes]]:
    """Build the MAIL and RCPT commands for a transaction that passed ``find_incompatibility``."""
    utf8 = peer.smtputf8 and _needs_smtputf8(transaction)
    dsn_parameters = iter(transaction.dsn if peer.dsn else ())
    rcpt_commands = [
        b"RCPT TO:<%b>%b\r\n" % (_encode_path(path, utf8), _format_rcpt_dsn(next(dsn_parameters, _NO_DSN_PARAMETERS)))
        for path in transaction.forward_paths
    ]
    return _build_mail_command(transaction, peer, utf8), rcpt_commands


def _format_rcpt_dsn(dsn: RecipientDsn) -> bytes:
    """Format the sender's NOTIFY and ORCPT for relaying (RFC 3461 §5.2.1)."""
    notify = b"" if dsn.notify is None else b" NOTIFY=%b" % ",".join(dsn.notify).encode("ascii")
    return notify + (b"" if dsn.orcpt is None else b" ORCPT=%b" % encode_orcpt(dsn.orcpt))


def _build_mail_command(transaction: Transaction, peer: PeerExtensions, utf8: bool) -> bytes:
    reverse_path = transaction.reverse_path
    parts = [b"MAIL FROM:<%b>" % (b"" if reverse_path is None else _encode_path(reverse_path, utf8))]
    if peer.size:
        parts.append(b" SIZE=%d" % (len(transaction.content) + transaction.stored_bytes))
    if transaction.body == "binarymime":
        parts.append(b" BODY=BINARYMIME")
    elif peer.eightbitmime and (transaction.body == "8bitmime" or not _is_ascii(transaction)):
        parts.append(b" BODY=8BITMIME")
    if utf8:
        parts.append(b" SMTPUTF8")
    if transaction.requiretls:
        parts.append(b" REQUIRETLS")
    if peer.dsn and transaction.ret is not None:
        parts.append(b" RET=%b" % transaction.ret.encode("ascii"))
    if peer.dsn and transaction.envid is not None:
        parts.append(b" ENVID=%b" % encode_xtext(transaction.envid))
    parts.append(b"\r\n")
    return b"".join(parts)


def _is_ascii(transaction: Transaction) -> bool:
    return (transaction.stored is None or transaction.stored.is_ascii) and transaction.content.isascii()


def _list_paths(transaction: Transaction) -> tuple[Address, ...]:
    reverse_path = transaction.reverse_path
    return transaction.forward_paths if reverse_path is None else (reverse_path, *transaction.forward_paths)


def _needs_smtputf8(transaction: Transaction) -> bool:
    """Return whether SMTPUTF8 is required. A non-ASCII domain alone can be sent as A-labels."""
    for path in _list_paths(transaction):
        if not path.local_part.isascii():
            return True
    if not transaction.smtputf8 or transaction.content.isascii():
        return False
    header_end = transaction.content.find(b"\r\n\r\n")
    return not (transaction.content[:header_end] if header_end >= 0 else transaction.content).isascii()


def _has_ascii_form(path: Address) -> bool:
    if path.is_ascii:
        return True
    try:
        to_a_label_domain(path.domain)
    except ValueError:
        return False
    return path.local_part.isascii()


def _encode_path(path: Address, utf8: bool) -> bytes:
    domain = path.domain if utf8 else to_a_label_domain(path.domain)
    text = f"{path.local_part}@{domain}" if domain else path.local_part
    if "\r" in text or "\n" in text:
        raise LocalProtocolError("unvalidated address contains a line break")
    return text.encode("utf-8")
