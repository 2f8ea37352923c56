"""Validate and authorize a message from the API or the console's form, and queue it."""

from __future__ import annotations

import asyncio
from typing import Any

import orjson

from mtaq.admin.inject import InvalidEnvelope, prepare_injection
from mtaq.admin.submission import ApiSubmission, get_submission_queue
from mtaq.config import Settings
from mtaq.console.auth.send_scope import check_send_scope
from mtaq.console.auth.sender_permissions import enforce_sender_permissions
from mtaq.console.auth.viewer import viewer
from mtaq.console.mail.visibility import get_owner_name
from mtaq.console.problems import FieldError
from mtaq.console.queues.actions import require_broker
from mtaq.console.schemas.common import Chip
from mtaq.console.schemas.rules import Effect
from mtaq.console.snapshot import ConsoleState
from mtaq.model.address import Address
from mtaq.model.coercion import coerce_address
from mtaq.model.errors import BadMessage
from mtaq.protocols.smtp.grammar import parse_mailbox

MAX_RECIPIENTS = 1000


async def submit(
    state: ConsoleState, message: dict[str, Any], key: str, peer: tuple[str, int] | None, *, dry_run: bool
) -> Effect:
    """Queue one copy of *message* for each of its recipients.

    Args:
        key: An idempotency key: messages with the same caller, key and recipient are sent only once.
        peer: The client's IP address and port.

    Raises:
        FieldError: The message is invalid; nothing was queued.
        BrokerError: Not every copy could be queued.
    """
    caller, settings = viewer.get(), state.settings
    is_restricted = "inject" not in caller.scopes
    if is_restricted:
        check_send_scope(message)
    # A trusted caller's key in the JSON stays global, as it is for scripts that publish to the outbox.
    is_key_scoped_to_caller = is_restricted if "idempotency-key" in message else bool(key)
    if is_key_scoped_to_caller and caller.name:
        message = message | {"idempotency-scope": get_owner_name(caller)}
    if key:
        message = {"idempotency-key": key} | message
    field_names = set(message)
    if recipients := _parse_recipients(message, settings):
        message = {name: value for name, value in message.items() if name != "recipients"}
        message["recipient"] = recipients[0]
    ip, port = peer or ("", 0)
    client = {"authentication": caller.name, "remote-ip": ip} | ({"remote-port": port} if port else {})
    try:
        first = await asyncio.to_thread(prepare_injection, _encode(message), settings)
        recipients = recipients or [first.recipient]
        async with enforce_sender_permissions(state, first, dry_run=dry_run, count=len(recipients)) as first:
            submission = ApiSubmission(first, recipients, client, settings)
            await asyncio.to_thread(submission.prepare)
            if dry_run:
                await submission.check_size()
            else:
                require_broker(state)
                await submission.publish(state.queues.broker, get_owner_name(caller))
    except InvalidEnvelope as error:
        field_name, _, problem = str(error).partition(": ")
        raise FieldError(field_name, problem) from error
    except BadMessage as error:
        field_name = "mime" if str(error).startswith("mime.bcc:") else str(error).partition(":")[0]
        raise FieldError(field_name if field_name in field_names else "message", error) from error
    target = recipients[0] if len(recipients) == 1 else f"{len(recipients):,} recipients"
    text = f"A message to {target} {'would be' if dry_run else 'was'} queued in {get_submission_queue(settings)}."
    return Effect(sentences=[Chip(text=text)], command="mtaq inject FILE", done=not dry_run, ids=submission.message_ids)


def _encode(message: dict[str, Any]) -> bytes:
    try:
        return orjson.dumps(message)
    except TypeError as error:  # an integer beyond 64 bits
        raise BadMessage(str(error)) from error


def _parse_recipients(message: dict[str, Any], settings: Settings) -> list[str]:
    """Return the distinct addresses in ``recipients``, or an empty list if the message uses ``recipient``."""
    items, recipient = message.get("recipients"), message.get("recipient")
    if items is None:
        return []
    if recipient:
        # Before the API knew this property, it was a custom one that could describe the whole mailing.
        if isinstance(items, list) and any("@" in str(item) for item in items) and str(recipient) not in str(items):
            raise FieldError("recipients", "Set either recipient or recipients, not both.")
        return []
    if not isinstance(items, list) or not 0 < len(items) <= MAX_RECIPIENTS:
        raise FieldError("recipients", f"Expected an array of 1 to {MAX_RECIPIENTS:,} addresses.")
    addresses: dict[Address, str] = {}
    for number, item in enumerate(items, 1):
        if not isinstance(item, str):
            raise FieldError("recipients", f"Recipient {number}: expected a string.")
        address = coerce_address(item)
        try:
            mailbox = parse_mailbox(address, strict=settings.deliver.validate_recipient == "strict", smtputf8=True)
        except ValueError as error:
            raise FieldError("recipients", f"Recipient {number}: {error}.") from error
        addresses.setdefault(mailbox, address)
    return list(addresses.values())
