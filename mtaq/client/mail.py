"""Convert an email to outbox messages, one JSON object per recipient.

Does no I/O. Invalid input raises ``ValueError`` before anything is sent.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from copy import deepcopy
from datetime import datetime
from email.generator import BytesGenerator
from email.message import EmailMessage
from email.policy import EmailPolicy
from email.utils import formataddr, getaddresses
from io import BytesIO
from itertools import chain
from typing import Any

from mtaq.mime.addresses import addresses_in
from mtaq.mime.headers import fields, header_end, noted_names
from mtaq.mime.received import missing_fields
from mtaq.mime.recipients import mailboxes_in, recipients_of
from mtaq.mime.tidy import without_hidden
from mtaq.mime.words import text_of
from mtaq.model.codec import content_property
from mtaq.model.identity import recipient_id, transaction_id
from mtaq.smtp.grammar import parse_mailbox

#: Used instead of ``server-id`` in ``message-id``.
_SENDER_ID = "script"
#: Headers that name the sender, most specific first (RFC 5322 §3.6.2, §3.6.6).
_SENDER_FIELDS = (b"resent-sender", b"resent-from", b"sender", b"from")

_ADDRESS_FIELDS = ("From", "Sender", "Reply-To", "To", "Cc", "Bcc")


def outbox_messages(
    mail: EmailMessage | bytes,
    recipients: Iterable[str] | None,
    envelope: str | None,
    properties: Mapping[str, Any],
    *,
    now: datetime,
    random: bytes,
) -> list[dict[str, Any]]:
    """Return one message per recipient, with ``Bcc`` removed and ``Date`` and ``Message-ID`` added.

    Args:
        recipients: Addresses, with or without display names; ``None`` uses To, Cc and Bcc.
        envelope: The envelope sender, empty for the null sender; ``None`` uses Sender or From.
        properties: Additional JSON properties.
        random: ``RANDOM_BYTES`` random bytes for the message ID.
    """
    content = mail if isinstance(mail, bytes) else _flat(mail)
    if recipients is None:
        written = recipients_of(content)
    else:
        given = [recipients] if isinstance(recipients, str) else recipients
        written = [mailbox for text in given for mailbox in mailboxes_in(text)]
    people = list(dict.fromkeys(str(parse_mailbox(one, strict=False, smtputf8=True)) for one in written))
    if not people:
        raise ValueError("no recipients: pass them as an argument, or set To, Cc or Bcc")
    if envelope is None:
        envelope = _sender(content)
    elif envelope:
        envelope = str(parse_mailbox(envelope, strict=False, smtputf8=True))
    transaction = transaction_id(_SENDER_ID, now=now, random=random)
    identity = f"{transaction}@{(envelope or people[0]).rpartition('@')[2]}"
    missing = missing_fields(content, noted_names(content), now=now, message_id=identity)
    name, text = content_property(b"".join((*missing.values(), without_hidden(content))))
    shared = {"envelope": envelope, name: text, **properties}
    # Python writes non-ASCII headers only for international addresses. Raw bytes are the script's responsibility.
    is_international = content is not mail and not content[: header_end(content)].isascii()
    if is_international or not "".join((envelope, *people)).isascii():
        shared.setdefault("smtputf8", True)
    return [
        {**shared, "recipient": recipient, "message-id": recipient_id(transaction, number)}
        for number, recipient in enumerate(people, 1)
    ]


def _flat(mail: EmailMessage) -> bytes:
    if not isinstance(mail.policy, EmailPolicy):
        mail = _with_readable_addresses(mail)
    values = chain.from_iterable(mail.get_all(name, ()) for name in ("from", "sender", "to", "cc", "bcc"))
    addresses = chain.from_iterable(getattr(value, "addresses", ()) for value in values)
    # Python would turn a non-ASCII address into an encoded-word, which is undeliverable (RFC 2047 §5).
    international = any(not address.addr_spec.isascii() for address in addresses)
    octets = BytesIO()
    policy = mail.policy.clone(utf8=True) if international and isinstance(mail.policy, EmailPolicy) else mail.policy
    BytesGenerator(octets, mangle_from_=False, policy=policy).flatten(mail, linesep="\r\n")
    return octets.getvalue()


def _with_readable_addresses(mail: EmailMessage) -> EmailMessage:
    """Encode display names separately; legacy classes such as ``MIMEText`` would encode the address too."""
    written = {name: ", ".join(map(str, mail.get_all(name, ()))) for name in _ADDRESS_FIELDS}
    odd = {name: text for name, text in written.items() if not text.isascii()}
    if odd:
        mail = deepcopy(mail)
    for name, text in odd.items():
        del mail[name]
        mail[name] = ", ".join(map(formataddr, getaddresses([text])))
    return mail


def _sender(content: bytes) -> str:
    found = {field.name.lower(): field.value for field in fields(content, whole=True)}
    for name in _SENDER_FIELDS:
        for address in addresses_in(text_of(found.get(name, b""))):
            return str(parse_mailbox(address, strict=False, smtputf8=True))
    raise ValueError("no address in Sender or From: pass the envelope sender as envelope=")
