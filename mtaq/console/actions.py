"""Queue operations for the console and API: inject, requeue dead letters and retry deferred mail."""

from __future__ import annotations

import orjson

from mtaq.admin.dead_letters import requeue_dead
from mtaq.admin.flush import flush_deferred
from mtaq.admin.inject import InvalidEnvelope, inject_message, prepare_injection
from mtaq.console.answers import Chip, Effect
from mtaq.console.known import Known
from mtaq.console.problems import FieldError
from mtaq.console.send_scope import check_send_scope
from mtaq.console.viewer import viewer
from mtaq.console.words import begin
from mtaq.deliver.requeue import Wanted
from mtaq.model.errors import BadMessage, BrokerUnavailable
from mtaq.model.parcel import BrokerState, Waiting


def connected(known: Known) -> None:
    """Fail fast if the broker is not connected.

    Raises:
        BrokerUnavailable: The broker is down.
    """
    if known.queues.broker.state is not BrokerState.UP:
        raise BrokerUnavailable(f"{known.broker_name()} is unavailable: {known.queues.trouble or 'not connected'}")


async def inject(known: Known, message: dict[str, object], key: str, *, dry_run: bool) -> Effect:
    """Publish *message* to the outbox. Messages with the same caller, *key* and recipient are sent once.

    Raises:
        FieldError: The message is invalid.
        BrokerError: The message could not be queued.
    """
    caller = viewer.get()
    is_restricted = "inject" not in caller.scopes
    if is_restricted:
        check_send_scope(message)
    # A trusted caller's key in the JSON stays global, as it is for scripts that publish to the outbox.
    is_private_key = is_restricted if "idempotency-key" in message else bool(key)
    if is_private_key and caller.name:
        message = message | {"idempotency-scope": f"{'token' if caller.is_program else 'user'}:{caller.name}"}
    if key:
        message = {"idempotency-key": key} | message
    outbox = known.settings.queues.rabbitmq_outbox
    try:
        injection = prepare_injection(orjson.dumps(message), known.settings)
    except InvalidEnvelope as error:
        name, _, problem = str(error).partition(": ")
        raise FieldError(name, problem) from error
    except (BadMessage, TypeError) as error:  # an integer beyond 64 bits
        name = str(error).partition(":")[0]
        raise FieldError(name if name in message else "message", error) from error
    if not dry_run:
        connected(known)
        await inject_message(known.queues.broker, known.settings, injection)
    text = f"A message to {injection.recipient} {'would be' if dry_run else 'was'} queued in {outbox}."
    return Effect(sentences=[Chip(text=text)], command="mtaq inject FILE", done=not dry_run, ids=[injection.message_id])


async def requeue(known: Known, reason: str, limit: int | None, *, dry_run: bool) -> Effect:
    """Requeue up to *limit* dead letters, optionally only those with *reason*."""
    connected(known)
    taken = 0

    def takes(waiting: Waiting) -> bool:
        nonlocal taken
        if taken == limit or (reason and str(waiting.headers.get("reason", "")) != reason):
            return False
        taken += 1
        return True

    queues = known.settings.queues
    done = await requeue_dead(known.queues.broker, queues.rabbitmq_dead, queues.rabbitmq_outbox, takes, dry_run=dry_run)
    number = taken if dry_run else done.moved
    verb = "would go" if dry_run else "went"
    text = f"{begin(number, 'dead letter')} {verb} back to the queue {'it' if number == 1 else 'they'} came from."
    sentences = [Chip(text=text)]
    if done.refused:
        text = f"{begin(done.refused, 'message')} could not be moved: the destination queue rejected the publish."
        sentences.append(Chip(text=text, tone="lost"))
    match = f" --match 'reason={reason}'" if reason else ""
    return Effect(sentences=sentences, command=f"mtaq requeue{match}", done=not dry_run, ids=[])


async def flush(known: Known, *, site: str, ids: list[str], dry_run: bool) -> Effect:
    """Retry the deferred messages for *site* or with *ids*. Throttles and pauses still apply."""
    if bool(site) == bool(ids):
        raise FieldError("site", "Specify either a site or message IDs.")
    connected(known)
    selection = Wanted(site=site or None, ids=frozenset(ids))
    number = (await flush_deferred(known.queues.broker, known.settings, selection, dry_run=dry_run)).moved
    verb = "would be" if dry_run else "is" if number == 1 else "are"
    text = f"{begin(number, 'message')} {verb} queued for immediate retry."
    command = f"mtaq flush {site}" if site else "mtaq flush " + " ".join(f"--id {id}" for id in ids)
    return Effect(sentences=[Chip(text=text)], command=command, done=not dry_run, ids=ids)
