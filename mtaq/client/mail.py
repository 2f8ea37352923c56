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

from mtaq.model.codec import encode_content
from mtaq.model.identity import recipient_id, transaction_id
from mtaq.protocols.mime.addresses import extract_addresses
from mtaq.protocols.mime.headers import find_special_headers, header_end, iter_fields
from mtaq.protocols.mime.policy import SMTP_POLICY
from mtaq.protocols.mime.received import build_missing_headers
from mtaq.protocols.mime.recipients import extract_recipients, parse_mailboxes
from mtaq.protocols.mime.tidy import remove_hidden_headers
from mtaq.protocols.mime.words import decode_header_bytes
from mtaq.protocols.smtp.grammar import parse_mailbox

#: Used instead of ``server-id`` in ``message-id``.
_SENDER_ID = "script"
#: Headers that name the sender, most specific first (RFC 5322 §3.6.2, §3.6.6).
_SENDER_FIELDS = (b"resent-sender", b"resent-from", b"sender", b"from")

_ADDRESS_FIELDS = ("From", "Sender", "Reply-To", "To", "Cc", "Bcc")


def build_outbox_messages(
    mail: EmailMessage | bytes | str,
    recipients: Iterable[str] | None,
    envelope: str | None,
    properties: Mapping[str, Any],
    *,
    now: datetime,
    random_bytes: bytes,
) -> list[dict[str, Any]]:
    """Return one message per recipient, with ``Bcc`` removed and ``Date`` and ``Message-ID`` added.

    Args:
        recipients: Addresses, with or without display names; ``None`` uses To, Cc and Bcc.
        envelope: The envelope sender, empty for the null sender; ``None`` uses Sender or From.
        properties: Additional JSON properties.
        random_bytes: ``RANDOM_BYTES`` random bytes for the message ID.
    """
    if isinstance(mail, str):
        mail = mail.encode()
    content = bytes(mail) if isinstance(mail, bytes | bytearray) else _serialize(mail)
    if recipients is None:
        mailboxes = extract_recipients(content)
    else:
        texts = [recipients] if isinstance(recipients, str) else recipients
        mailboxes = [mailbox for text in texts for mailbox in parse_mailboxes(text)]
    addresses = list(
        dict.fromkeys(str(parse_mailbox(raw_address, strict=False, smtputf8=True)) for raw_address in mailboxes)
    )
    if not addresses:
        raise ValueError("no recipients: pass them as an argument, or set To, Cc or Bcc")
    if envelope is None:
        envelope = find_sender(content)
    elif envelope:
        envelope = str(parse_mailbox(envelope, strict=False, smtputf8=True))
    transaction = transaction_id(_SENDER_ID, now=now, random_bytes=random_bytes)
    message_id = f"{transaction}@{(envelope or addresses[0]).rpartition('@')[2]}"
    missing_headers = build_missing_headers(content, find_special_headers(content), now=now, message_id=message_id)
    property_name, text = encode_content(b"".join((*missing_headers.values(), remove_hidden_headers(content))))
    shared_properties = {"envelope": envelope, property_name: text, **properties}
    # Python writes non-ASCII headers only for international addresses. Raw bytes are the script's responsibility.
    has_non_ascii_headers = not isinstance(mail, bytes | bytearray) and not content[: header_end(content)].isascii()
    if has_non_ascii_headers or not "".join((envelope, *addresses)).isascii():
        shared_properties.setdefault("smtputf8", True)
    return [
        {**shared_properties, "recipient": recipient, "message-id": recipient_id(transaction, recipient_number)}
        for recipient_number, recipient in enumerate(addresses, 1)
    ]


outbox_messages = build_outbox_messages  # former name


def _serialize(mail: EmailMessage) -> bytes:
    if not isinstance(mail.policy, EmailPolicy):
        mail = _encode_display_names(mail)
    values = chain.from_iterable(mail.get_all(name, ()) for name in ("from", "sender", "to", "cc", "bcc"))
    addresses = chain.from_iterable(getattr(value, "addresses", ()) for value in values)
    # Python would turn a non-ASCII address into an encoded-word, which is undeliverable (RFC 2047 §5).
    needs_smtputf8 = any(not address.addr_spec.isascii() for address in addresses)
    buffer = BytesIO()
    policy = mail.policy
    if isinstance(policy, EmailPolicy):
        policy = SMTP_POLICY + policy.clone(utf8=policy.utf8 or needs_smtputf8, refold_source="none")
    BytesGenerator(buffer, mangle_from_=False, policy=policy).flatten(mail, linesep="\r\n")
    return buffer.getvalue()


def _encode_display_names(mail: EmailMessage) -> EmailMessage:
    """Encode display names separately; legacy classes such as ``MIMEText`` would encode the address too."""
    headers = {name: ", ".join(map(str, mail.get_all(name, ()))) for name in _ADDRESS_FIELDS}
    non_ascii_headers = {name: text for name, text in headers.items() if not text.isascii()}
    if non_ascii_headers:
        mail = deepcopy(mail)
    for name, text in non_ascii_headers.items():
        del mail[name]
        mail[name] = ", ".join(map(formataddr, getaddresses([text])))
    return mail


def find_sender(content: bytes) -> str:
    """Return the address in Sender or From. Raises ``ValueError`` if there is none."""
    headers = {field.name.lower(): field.value for field in iter_fields(content, unlimited=True)}
    for name in _SENDER_FIELDS:
        for address in extract_addresses(decode_header_bytes(headers.get(name, b""))):
            return str(parse_mailbox(address, strict=False, smtputf8=True))
    raise ValueError("no address in the Sender or From header; pass the envelope sender in the 'envelope' argument")
