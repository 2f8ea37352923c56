# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Build the SMTP transaction of an outbox message.

An invalid address is an ordinary delivery failure (``HostFailure`` with ``process``/``invalid``).
"""

from __future__ import annotations

from typing import Final

from mtaq.config import DeliverOptions
from mtaq.deliver.attempt_result import AttemptResult, HostFailure
from mtaq.deliver.combine import count_copies, is_combinable, list_option_names
from mtaq.model.address import Address
from mtaq.model.last_call import LastCall
from mtaq.model.message import OutboxMessage, StoredBody
from mtaq.protocols.mime.edit import edit_headers
from mtaq.protocols.smtp.client_commands import OnContent, Transaction
from mtaq.protocols.smtp.data import normalize_line_endings
from mtaq.protocols.smtp.dsn import RecipientDsn
from mtaq.protocols.smtp.grammar import parse_mailbox
from mtaq.storage.content.line_endings import normalize_body_line_endings

_normalize_line_endings: Final = LastCall(normalize_line_endings)


def parse_envelope(message: OutboxMessage, options: DeliverOptions) -> tuple[Address | None, Address]:
    """Return the envelope sender (``None`` for the null sender) and the recipient.

    Raises:
        HostFailure: An address is invalid.
    """
    try:
        recipient = parse_mailbox(message.recipient, strict=options.validate_recipient == "strict", smtputf8=True)
    except ValueError as error:
        raise _make_invalid_address_failure(f"recipient: {error}", "5.1.3") from error
    if not message.envelope:
        return None, recipient
    try:
        return parse_mailbox(message.envelope, strict=options.validate_envelope == "strict", smtputf8=True), recipient
    except ValueError as error:
        raise _make_invalid_address_failure(f"envelope: {error}", "5.1.7") from error


def prepare_content(message: OutboxMessage) -> tuple[bytes, StoredBody | None]:
    """Return the content in memory and the stored body that follows it, with CRLF line endings and header edits.

    Raises:
        BadMessage: The header edits cannot be applied.
    """
    content, stored_body = message.content, message.stored
    if message.body != "binarymime":
        if stored_body is not None:
            stored_body = normalize_body_line_endings(stored_body, content)
        content = _normalize_line_endings.call(content)
    if message.header_edits:
        content = edit_headers(content, message.header_edits, smtputf8=message.smtputf8)
    return content, stored_body


def build_transaction(
    message: OutboxMessage,
    sender: Address | None,
    recipient: Address,
    on_content: OnContent | None = None,
) -> Transaction:
    """Build the SMTP transaction.

    *on_content* is called before the first byte of content is sent.

    Raises:
        BadMessage: The header edits cannot be applied.
    """
    content, stored_body = prepare_content(message)
    return Transaction(
        reverse_path=sender,
        forward_paths=(recipient,),
        content=content,
        stored=stored_body,
        stored_bytes=0 if message.stored is None else message.stored.size_bytes,
        body=message.body,
        smtputf8=message.smtputf8,
        requiretls=message.requiretls,
        on_content=on_content,
        ret=message.dsn.ret,
        envid=message.dsn.envid,
        dsn=(RecipientDsn(message.dsn.notify, message.dsn.orcpt),),
        copies=count_copies(message, content),
        is_combinable=is_combinable(message),
        option_names=list_option_names(message),
    )


def _make_invalid_address_failure(text: str, status: str) -> HostFailure:
    return HostFailure(
        AttemptResult(state="process", result="invalid", code=553, status=status, description=text, final=True)
    )
