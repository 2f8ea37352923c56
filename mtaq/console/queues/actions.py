"""Queue operations for the console and API: requeue dead letters and retry deferred mail."""

from __future__ import annotations

import shlex

from mtaq.admin.dead_letters import requeue_dead
from mtaq.admin.flush import flush_deferred
from mtaq.broker.requeue import RequeueFilter
from mtaq.console.formatting import spell_count
from mtaq.console.problems import FieldError
from mtaq.console.schemas.common import Chip
from mtaq.console.schemas.rules import Effect
from mtaq.console.snapshot import ConsoleState
from mtaq.model.amqp_headers import DEAD_REASON_HEADER
from mtaq.model.errors import BrokerUnavailable
from mtaq.model.queue_message import BrokerState, ScannedMessage


def require_broker(state: ConsoleState) -> None:
    """Fail fast if the broker is not connected.

    Raises:
        BrokerUnavailable: The broker is down.
    """
    if state.queues.broker.state is not BrokerState.UP:
        raise BrokerUnavailable(f"{state.broker_name()} is unavailable: {state.queues.last_error or 'not connected'}")


async def requeue(state: ConsoleState, reason: str, limit: int | None, *, dry_run: bool) -> Effect:
    """Requeue up to *limit* dead letters, optionally only those with *reason*."""
    require_broker(state)
    selected_count = 0

    def should_requeue(message: ScannedMessage) -> bool:
        nonlocal selected_count
        if selected_count == limit or (reason and DEAD_REASON_HEADER.read(message.headers) != reason):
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
