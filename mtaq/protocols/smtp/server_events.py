# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""The events that ``ServerSession`` emits for its caller to answer, and the mail transaction state."""

from __future__ import annotations

from dataclasses import dataclass, field

from mtaq.model.address import Address
from mtaq.model.reply import Reply
from mtaq.protocols.smtp.dsn import RecipientDsn
from mtaq.protocols.smtp.extensions import Body


@dataclass(slots=True)
class MailTransaction:
    """A mail transaction, from an accepted MAIL to the final reply (RFC 5321 §3.3).

    Attributes:
        reverse_path: ``None`` for the null reverse-path.
        size_bytes: The declared SIZE, if any.
        body: The declared BODY; defaults to ``7bit``.
        smtputf8: Whether SMTPUTF8 was given.
        ret: RET, ``FULL`` or ``HDRS``, if given (RFC 3461 §4.3).
        envid: The decoded ENVID, if given (RFC 3461 §4.4).
        requiretls: Whether REQUIRETLS was given (RFC 8689).
        forward_paths: The accepted recipients, in order.
        dsn: DSN parameters by recipient index, for recipients that have any.
        rejection: A reply set in advance by the caller to reject the content.
        rcpt_seen: Whether any RCPT was received, accepted or not.
        bdat_started: Whether a BDAT chunk has been accepted.
        repaired: The repairs that were made to the content (see ``smtp-repair``).
    """

    reverse_path: Address | None
    size_bytes: int | None = None
    body: Body = "7bit"
    smtputf8: bool = False
    ret: str | None = None
    envid: str | None = None
    requiretls: bool = False
    forward_paths: list[Address] = field(default_factory=list)
    dsn: dict[int, RecipientDsn] = field(default_factory=dict)
    rejection: Reply | None = None
    rcpt_seen: bool = False
    bdat_started: bool = False
    repaired: tuple[str, ...] = ()


@dataclass(slots=True)
class Mail:
    """A MAIL command. A positive reply starts the transaction.

    See ``MailTransaction`` for the fields. *size* has already been checked against the size limit.
    """

    reverse_path: Address | None
    size: int | None
    body: Body
    smtputf8: bool
    ret: str | None = None
    envid: str | None = None
    requiretls: bool = False

    def begin(self) -> MailTransaction:
        """Create the mail transaction that this MAIL command starts."""
        return MailTransaction(
            self.reverse_path, self.size, self.body, self.smtputf8, self.ret, self.envid, self.requiretls
        )


@dataclass(slots=True)
class Rcpt:
    """A RCPT command. A positive reply adds the recipient. See ``RecipientDsn`` for *notify* and *orcpt*."""

    forward_path: Address
    notify: tuple[str, ...] | None = None
    orcpt: str | None = None


@dataclass(slots=True)
class Command:
    """An SMTP command that the caller asked to inspect before it runs.

    Answer with ``codes.OK`` to run the command. Any other reply is sent to the client instead.

    Attributes:
        verb: The command name, in upper case.
        argument: The rest of the line; may be empty.
    """

    verb: bytes
    argument: bytes


@dataclass(frozen=True, slots=True)
class StartTls:
    """A STARTTLS command. After writing a positive reply, the caller must call ``reset_for_tls``."""


@dataclass(frozen=True, slots=True)
class PasswordLogin:
    """A request to verify a password. A positive reply authenticates the client as *user*.

    *mechanism* is ``PLAIN`` or ``LOGIN``. *user* and *password* are non-empty, not normalized, and free of control
    characters.
    """

    mechanism: str
    user: str
    password: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class ScramKeysRequest:
    """A request for the SCRAM keys of *user*, which is non-empty and normalized with SASLprep.

    Respond with ``provide_scram_keys``, or pass a rejection (454, 421) to ``answer``.
    """

    mechanism: str
    user: str


@dataclass(frozen=True, slots=True)
class ScramFinished:
    """The end of a SCRAM exchange. A positive reply authenticates the client as *user*.

    Attributes:
        ok: Whether the client's proof was valid. If not, the reply must be a rejection (535).
    """

    mechanism: str
    user: str
    ok: bool


@dataclass(slots=True)
class MessageComplete:
    """A complete, well-formed message was received. Any reply ends the transaction.

    Attributes:
        transaction: The transaction, which has at least one recipient.
        content: The content without dot-stuffing or, if the caller has been draining it, the raw remainder.
    """

    transaction: MailTransaction
    content: bytes

    def take_content(self) -> bytes:
        """Return the content and remove it from this event, so that its memory can be freed during publishing."""
        content, self.content = self.content, b""
        return content


Event = Command | Mail | Rcpt | StartTls | PasswordLogin | ScramKeysRequest | ScramFinished | MessageComplete
