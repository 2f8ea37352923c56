"""Queue operations for the console and API: inject, requeue dead letters and retry deferred mail."""

from __future__ import annotations

import asyncio
import shlex

import orjson

from mtaq.admin.dead_letters import requeue_dead
from mtaq.admin.flush import flush_deferred
from mtaq.admin.inject import InvalidEnvelope, inject_message, prepare_injection
from mtaq.console.auth.send_scope import check_send_scope
from mtaq.console.auth.sender_permissions import enforce_sender_permissions
from mtaq.console.auth.viewer import viewer
from mtaq.console.formatting import spell_count
from mtaq.console.mail.visibility import get_owner_name
from mtaq.console.problems import FieldError
from mtaq.console.schemas import Chip, Effect
from mtaq.console.snapshot import ConsoleState
from mtaq.deliver.delays.requeue import RequeueFilter
from mtaq.model.errors import BadMessage, BrokerUnavailable
from mtaq.model.queue_message import BrokerState, ScannedMessage


def require_broker(state: ConsoleState) -> None:
    """Fail fast if the broker is not connected.

    Raises:
        BrokerUnavailable: The broker is down.
    """
    if state.queues.broker.state is not BrokerState.UP:
        raise BrokerUnavailable(f"{state.broker_name()} is unavailable: {state.queues.last_error or 'not connected'}")


async def inject(state: ConsoleState, message: dict[str, object], key: str, *, dry_run: bool) -> Effect:
    """Publish *message* to the outbox.

    *key* is an idempotency key: messages with the same caller, key and recipient are sent only once.

    Raises:
        FieldError: The message is invalid.
        BrokerError: The message could not be queued.
    """
    caller = viewer.get()
    is_restricted = "inject" not in caller.scopes
    if is_restricted:
        check_send_scope(message)
    # A trusted caller's key in the JSON stays global, as it is for scripts that publish to the outbox.
    is_key_scoped_to_caller = is_restricted if "idempotency-key" in message else bool(key)
    if is_key_scoped_to_caller and caller.name:
        message = message | {"idempotency-scope": get_owner_name(caller)}
    if key:
        message = {"idempotency-key": key} | message
    outbox = state.settings.queues.rabbitmq_outbox
    try:
        injection = await asyncio.to_thread(prepare_injection, orjson.dumps(message), state.settings)
    except InvalidEnvelope as error:
        field_name, _, problem = str(error).partition(": ")
        raise FieldError(field_name, problem) from error
    except (BadMessage, TypeError) as error:  # an integer beyond 64 bits
        field_name = str(error).partition(":")[0]
        raise FieldError(field_name if field_name in message else "message", error) from error
    async with enforce_sender_permissions(state, injection, dry_run=dry_run) as injection:
        if not dry_run:
            require_broker(state)
            await inject_message(state.queues.broker, state.settings, injection, owner=get_owner_name(caller))
    text = f"A message to {injection.recipient} {'would be' if dry_run else 'was'} queued in {outbox}."
    return Effect(sentences=[Chip(text=text)], command="mtaq inject FILE", done=not dry_run, ids=[injection.message_id])


async def requeue(state: ConsoleState, reason: str, limit: int | None, *, dry_run: bool) -> Effect:
    """Requeue up to *limit* dead letters, optionally only those with *reason*."""
    require_broker(state)
    selected_count = 0

    def should_requeue(message: ScannedMessage) -> bool:
        nonlocal selected_count
        if selected_count == limit or (reason and str(message.headers.get("reason", "")) != reason):
            return False
        selected_count += 1
        return True

    queues = state.settings.queues
    result = await requeue_dead(
        state.queues.broker, queues.rabbitmq_dead, queues.rabbitmq_outbox, should_requeue, dry_run=dry_run
    )
    count = selected_count if dry_run else result.moved
    verb = "would be moved" if dry_run else "was moved" if count == 1 else "were moved"
    text = f"{spell_count(count, 'dead letter')} {verb} back to the queue {'it' if count == 1 else 'they'} came from."
    sentences = [Chip(text=text)]
    if result.rejected:
        text = f"{spell_count(result.rejected, 'message')} could not be moved: the destination queue returned an error."
        sentences.append(Chip(text=text, tone="lost"))
    options = [*(["--match", f"reason={reason}"] if reason else ()), *(["--limit", str(limit)] if limit else ())]
    return Effect(sentences=sentences, command=shlex.join(["mtaq", "requeue", *options]), done=not dry_run, ids=[])


async def flush(state: ConsoleState, *, site: str, ids: list[str], dry_run: bool) -> Effect:
    """Retry deferred messages now, selected by site or by ID. Throttles and pauses still apply."""
    if bool(site) == bool(ids):
        raise FieldError("site", "Specify either a site or message IDs.")
    require_broker(state)
    selection = RequeueFilter(site=site or None, ids=frozenset(ids))
    count = (await flush_deferred(state.queues.broker, state.settings, selection, dry_run=dry_run)).moved
    verb = "would be" if dry_run else "is" if count == 1 else "are"
    text = f"{spell_count(count, 'message')} {verb} queued for immediate retry."
    command = "mtaq flush " + (shlex.quote(site) if site else " ".join(f"--id {shlex.quote(id)}" for id in ids))
    return Effect(sentences=[Chip(text=text)], command=command, done=not dry_run, ids=ids)
