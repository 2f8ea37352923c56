"""Enforce sender permissions and quotas (``mtaq sender``) for messages that API tokens submit."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

from mtaq.admin.inject import Injection
from mtaq.config import Settings
from mtaq.console.auth.viewer import viewer
from mtaq.console.problems import FieldError
from mtaq.console.snapshot import ConsoleState
from mtaq.deliver.intake import build_transaction, parse_envelope
from mtaq.model.errors import BadMessage, BrokerError, ConfigError
from mtaq.model.message import OutboxMessage
from mtaq.model.outbox import decode_outbox, encode_outbox
from mtaq.model.times import utc_now
from mtaq.protocols.mime.headers import iter_fields
from mtaq.protocols.mime.words import decode_header_bytes
from mtaq.rules.rule_set import build_live_rules
from mtaq.rules.types.sender import Account, Permissions, Violation, find_permissions
from mtaq.storage.quotas.local import Quota, QuotaCharge, QuotaExceeded, QuotaStore
from mtaq.templating.render import add_sample_link, render_message


@contextlib.asynccontextmanager
async def enforce_sender_permissions(
    state: ConsoleState, injection: Injection, *, dry_run: bool, count: int = 1
) -> AsyncIterator[Injection]:
    """Check a message against the API token's permissions, charge its quota, and yield the message to publish.

    The charge, for *count* recipients, is refunded if the block raises. A dry run is checked but not charged.

    Raises:
        FieldError: The token may not send this message (403), is over its quota (429), or cannot be charged (503).
    """
    permissions = _get_caller_permissions(state)
    if permissions is None:
        yield injection
        return
    try:
        injection = await asyncio.to_thread(_check_message, permissions, injection, state.settings)
    except BadMessage as error:
        raise FieldError("mime", error) from error
    quota = permissions.quota
    charge = None if quota is None else await _charge_quota(state.quotas, quota, count, dry_run=dry_run)
    try:
        yield injection
    except Exception:
        if charge is not None:
            state.quotas.refund(charge)
        raise


def _get_caller_permissions(state: ConsoleState) -> Permissions | None:
    caller, rules = viewer.get(), state.rules.get("sender_permissions")
    if not caller.is_api_client or not rules:
        return None
    return find_permissions(build_live_rules({"sender_permissions": rules}, utc_now), Account("token", caller.name))


def _check_message(permissions: Permissions, injection: Injection, settings: Settings) -> Injection:
    """Check the message as it will be sent, after templates and header edits; return the message to publish.

    Raises:
        FieldError: The token may not send it.
        BadMessage: The message's template cannot be rendered.
    """
    message = add_sample_link(decode_outbox(injection.queue_message.body))
    sender, recipient = parse_envelope(message, settings.deliver)
    _reject(permissions.check_envelope(sender) or permissions.check_properties(message.properties))
    if not permissions.rule.allowed_senders:
        return injection
    if message.key is not None:
        raise FieldError("key", "A token limited to certain senders cannot send content from the message store.", 403)
    rendered_message = (
        message if message.template is None else render_message(message, now=utc_now(), fetch=lambda key: b"")
    )
    content = build_transaction(rendered_message, sender, recipient).content
    _reject(permissions.check_from_header(content))
    if message.template is None:
        return injection
    body = encode_outbox(message, {"headers": _pin_from_header(message, content)})
    return injection._replace(queue_message=replace(injection.queue_message, body=body))


def _pin_from_header(message: OutboxMessage, content: bytes) -> dict[str, Any]:
    """Return header edits that preserve the current ``From`` header, in case a template later changes it."""
    edits = dict(message.header_edits or {})
    for operation, headers in edits.items():
        if isinstance(headers, dict):
            edits[operation] = {name: value for name, value in headers.items() if name.lower() != "from"}
    for field in iter_fields(content, unlimited=True):
        if field.name.lower() == b"from":
            edits["replace"] = (edits.get("replace") or {}) | {"From": decode_header_bytes(field.value)}
    return edits


def _reject(violation: Violation | None) -> None:
    if violation is not None:
        text = str(violation)
        raise FieldError("mime" if violation.field == "from" else violation.field, f"{text[0].upper()}{text[1:]}.", 403)


async def _charge_quota(quotas: QuotaStore, quota: Quota, count: int, *, dry_run: bool) -> QuotaCharge | None:
    try:
        if not dry_run:
            return await quotas.charge(quota, count)
        exceeded_limit = (await quotas.usage(quota)).exceeded_limit(quota, count)
    except QuotaExceeded as error:
        exceeded_limit = str(error)
    except (BrokerError, ConfigError) as error:
        raise FieldError("recipient", f"The quota cannot be checked ({error}). Try again later.", 503) from error
    if exceeded_limit is not None:
        raise FieldError("recipient", f"The sending quota of {exceeded_limit} has been reached. Try again later.", 429)
    return None
