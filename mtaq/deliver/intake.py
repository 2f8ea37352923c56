# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""What came out of the outbox: has it been dealt with before, and what exactly is to be sent?

``key_of`` names one queue message; ``must_ask_journal`` says when its history has to be looked up. ``paths_of`` checks
the addresses; ``prepare`` makes the transaction: header edits made, line ends CRLF. A message that cannot be
understood is ``BadMessage``; an address that is none is a result like any other (``HostFailure`` with
``process``/``invalid``).
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from typing import Any, Final

import orjson

from mtaq.config import DeliverOptions
from mtaq.deliver.ending import Ending, HostFailure
from mtaq.mime.edit import edit_headers
from mtaq.model.address import Address
from mtaq.model.errors import BadMessage
from mtaq.model.message import OutboxMessage
from mtaq.model.outbox import decode_outbox
from mtaq.model.parcel import Consumed, is_part_of
from mtaq.smtp.client_commands import Transaction
from mtaq.smtp.data import normalise_line_ends
from mtaq.smtp.dsn import RecipientDsn
from mtaq.smtp.grammar import parse_mailbox
from mtaq.store.line_endings import with_crlf

#: AMQP header that says: this may be a copy of a message that was dealt with already. Set by what publishes again
#: what it may have published before it crashed, delivery's own parked copies included.
REDELIVERED_HEADER: Final = "redelivered"


def key_of(consumed: Consumed) -> bytes:
    """Return the name of a queue message for journal and claims: the same for every redelivery of it, and only then.

    Two publishes of equal JSON differ by their AMQP ``message_id``.
    """
    digest = hashlib.sha256(consumed.publish_id.encode())
    digest.update(b"\0")
    digest.update(consumed.body)
    return digest.digest()


def names_in(consumed: Consumed) -> dict[str, str | None]:
    """Return what the log calls a message that cannot be understood, as far as it can be read."""
    try:
        found = orjson.loads(consumed.body)
    except ValueError:
        found = None
    said = {name: value for name, value in found.items() if isinstance(value, str)} if isinstance(found, dict) else {}
    return {
        "message_id": said.get("message-id") or consumed.correlation_id or None,
        "reverse_path": said.get("envelope"),
        "forward_path": said.get("recipient"),
    }


def is_first_time(consumed: Consumed) -> bool:
    """Is it handed out for the first time, as far as broker and publisher know?"""
    return not (consumed.redelivered or consumed.headers.get(REDELIVERED_HEADER))


def must_ask_journal(consumed: Consumed, *, attempts: int, contested: bool) -> bool:
    """Can something have been done with this queue message before?

    Args:
        attempts: A retry copy may have been published twice by a process that crashed in between.
        contested: Somebody was working on an equal one. Without a ``message_id`` that may have been another publish
            of the same JSON, and then only what it came with counts.
    """
    if not is_first_time(consumed):
        return True
    return bool(consumed.publish_id) and (contested or attempts > 0)


def is_another(consumed: Consumed, entry: Mapping[str, Any], count: int) -> bool:
    """Is this another message than the one that *entry* of the journal is about, although they have one key?

    That can be without ``message_id``, when equal JSON was published *count* times. After a crash nobody knows which of
    them came back, and it makes no difference: as many are sent as there were.
    """
    return not consumed.publish_id and (is_first_time(consumed) or count_of(entry) < count)


def count_of(entry: Mapping[str, Any]) -> int:
    """How many equal messages without ``message_id`` had been dealt with when *entry* was made?"""
    return int(entry.get("number", 1))


def understand(consumed: Consumed, outbox: str) -> OutboxMessage:
    """
    Read *consumed*, and see to it that its results will find their way.

    Raises:
        BadMessage: It cannot be understood; or its results could not be written, or would be orders.
    """
    message = decode_outbox(consumed.body)
    if message.queues:
        check_queues(message, outbox)
    try:  # behind the 250 it would be too late: JSON of more than 254 levels can be read, and not be written
        orjson.dumps(message.properties)
    except TypeError as error:
        raise BadMessage(f"cannot be written again: {error}") from error
    return message


def check_queues(message: OutboxMessage, outbox: str) -> None:
    """
    See to it that no result of *message* becomes an order; a notice is one.

    Raises:
        BadMessage: One would.
    """
    for kind, name in message.queues.items():
        if name is not None and ((name == outbox and kind != "dsn") or is_part_of(name, outbox)):
            raise BadMessage(f"queues.{kind}: {name} is delivery's own queue")


def paths_of(message: OutboxMessage, options: DeliverOptions) -> tuple[Address | None, Address]:
    """
    Return the reverse-path, ``None`` for the null one, and the forward-path of *message*.

    Raises:
        HostFailure: An address is none.
    """
    try:
        recipient = parse_mailbox(message.recipient, strict=options.validate_recipient == "strict", smtputf8=True)
    except ValueError as error:
        raise _no_address(f"recipient: {error}", "5.1.3") from error
    if not message.envelope:
        return None, recipient
    try:
        return parse_mailbox(message.envelope, strict=options.validate_envelope == "strict", smtputf8=True), recipient
    except ValueError as error:
        raise _no_address(f"envelope: {error}", "5.1.7") from error


def prepare(
    message: OutboxMessage,
    reverse_path: Address | None,
    forward_path: Address,
    on_content: Callable[[], None] | None = None,
) -> Transaction:
    """
    Make the mail transaction of *message*; *on_content* is called before the first octet of its content goes out.

    Raises:
        BadMessage: The header edits cannot be made.
    """
    content, stored = message.content, message.stored
    if message.body != "binarymime":
        if stored is not None:
            stored = with_crlf(stored, content)
        content = normalise_line_ends(content)
    if message.header_edits:
        content = edit_headers(content, message.header_edits, smtputf8=message.smtputf8)
    return Transaction(
        reverse_path=reverse_path,
        forward_paths=(forward_path,),
        content=content,
        stored=stored,
        stored_bytes=0 if message.stored is None else message.stored.size_bytes,
        body=message.body,
        smtputf8=message.smtputf8,
        requiretls=message.requiretls,
        on_content=on_content,
        ret=message.dsn.ret,
        envid=message.dsn.envid,
        dsn=(RecipientDsn(message.dsn.notify, message.dsn.orcpt),),
    )


def _no_address(text: str, status: str) -> HostFailure:
    return HostFailure(Ending(state="process", result="invalid", code=553, status=status, description=text, final=True))
