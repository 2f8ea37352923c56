# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""The delivery flow: consume the outbox and take each message through to its outcome.

Start reading at ``DeliveryService.deliver``. ``mtaq.deliver.main`` builds the stages that it calls.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from datetime import datetime
from typing import Final

from mtaq.broker.port import Broker, Consumer
from mtaq.deliver.attempt import AttemptRunner
from mtaq.deliver.attempt_result import AttemptResult
from mtaq.deliver.bounces import is_unreported_expiry
from mtaq.deliver.cancellation import check_cancelled, confirm_cancellation
from mtaq.deliver.contents import ContentLoader
from mtaq.deliver.decide import decide_outcome
from mtaq.deliver.live_options import LiveOptions
from mtaq.deliver.names import DeliveryNames
from mtaq.deliver.preparation import DeliveryAttempt, MessagePreparer, NotDue
from mtaq.deliver.report import DeliveryLogger
from mtaq.deliver.results import ResultPublisher
from mtaq.deliver.routing.hosts import ClusterHosts
from mtaq.deliver.scheduler.dispatch import Dispatcher
from mtaq.model.errors import BadMessage, ClaimConflict, ShuttingDown
from mtaq.model.outcome import AttemptOutcome, Deferred, Outcome, Parked
from mtaq.model.parking import Postponed
from mtaq.model.queue_message import QueueDelivery
from mtaq.rules.rule_set import LiveRules
from mtaq.storage.journal.claimed import ClaimedMessage
from mtaq.storage.journal.codec import decode_outcome, encode_entry, encode_held_entry, restore_identity
from mtaq.storage.journal.local import Claim, DeliveryJournal, EarlierAttempt
from mtaq.telemetry.event_types import CANCELLED
from mtaq.telemetry.events import EventLog

#: Polling of a message claimed by another process. After the last poll the message is delayed, so that a hung process
#: cannot fill the other processes' prefetch windows.
CLAIM_POLL_S: Final = 0.5
MAX_CLAIM_POLLS: Final = 120
CONTESTED_DELAY_S: Final = 60.0
JOURNAL_POLL_S: Final = 0.5
#: Delay before requeuing a message after an unexpected error, so that a persistent fault does not spin.
ERROR_REQUEUE_DELAY_S: Final = 30.0
#: The part of the shutdown grace period reserved for publishing results.
RESULTS_GRACE_S: Final = 5.0


class DeliveryService:
    """Delivers outbox messages from ``start`` until ``stop``.

    Args:
        on_outcome: Called with the outcome of each attempt before it is journaled.

    Attributes:
        tasks: One for each message in flight.
    """

    def __init__(
        self,
        options: LiveOptions,
        names: DeliveryNames,
        *,
        broker: Broker,
        hosts: ClusterHosts | None,
        journal: DeliveryJournal,
        rules: LiveRules,
        preparer: MessagePreparer,
        attempt_runner: AttemptRunner,
        dispatcher: Dispatcher,
        content_loader: ContentLoader,
        publisher: ResultPublisher,
        on_outcome: Callable[[DeliveryAttempt, AttemptResult, AttemptOutcome], None] | None,
        logger: DeliveryLogger,
        events: EventLog,
        clock: Callable[[], datetime],
        rng: random.Random,
        sleep: Callable[[float], Awaitable[None]],
    ) -> None:
        self._options, self._names = options, names
        self._broker, self._hosts = broker, hosts
        self._journal, self._rules = journal, rules
        self._preparer, self._content_loader = preparer, content_loader
        self._attempt_runner, self._dispatcher = attempt_runner, dispatcher
        self._publisher, self._on_outcome = publisher, on_outcome
        self._logger, self._events = logger, events
        self._clock, self._rng, self._sleep = clock, rng, sleep
        self._loop = asyncio.get_running_loop()
        self._retry = publisher.retry_while_unavailable
        self._consumer: Consumer | None = None
        self._stopping = False
        self.tasks: set[asyncio.Task[None]] = set()

    def start(self) -> None:
        """Consume the outbox."""
        names = self._names
        self._consumer = self._broker.consume(names.outbox, prefetch=names.prefetch, on_message=self._on_message)
        if self._hosts is not None:
            self._hosts.start(self._on_message)

    def _on_message(self, delivery: QueueDelivery) -> None:
        """Run each delivery in its own task, so that losing the broker connection does not interrupt it."""
        task = self._loop.create_task(self._deliver_safely(delivery))
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    async def _deliver_safely(self, delivery: QueueDelivery) -> None:
        """Deliver a message, logging unexpected errors and requeuing it if it did not finish."""
        is_done = False
        try:
            try:
                await self._handle(delivery)
                is_done = True
                return
            except ShuttingDown:
                return
            except Exception as error:  # top-level handler: the message stays queued
                self._events.bug(error, message_id=delivery.correlation_id)
            await self._sleep(ERROR_REQUEUE_DELAY_S)
        finally:
            if not is_done:
                delivery.requeue()

    async def _handle(self, delivery: QueueDelivery) -> None:
        """Parse a message and deliver it, starting over while another process has it. Dead-letter it if it is invalid.

        Raises:
            ShuttingDown: No attempt was made.
        """
        claimed_message: ClaimedMessage | None = None
        claim: Claim | None = None
        try:
            claimed_message = self._preparer.read(delivery)
            if self._content_loader.needs_notes(claimed_message):
                await self._content_loader.note_open(claimed_message)
            if claimed_message.may_have_other_key:
                claimed_message.key = await self._retry(self._journal.choose_key, claimed_message)
            claim, conflict_count = self._journal.create_claim(claimed_message), 0
            if claimed_message.message.template is not None:
                await self._preparer.render(claimed_message)
            message = claimed_message.message
            while True:
                claimed_message.message = message
                try:
                    return await self.deliver(claim)
                except ClaimConflict:
                    conflict_count += 1
                if not await self._wait_for_claim(delivery, conflict_count):
                    return None
        except BadMessage as error:
            reason = str(error)  # compiled code must not await inside a handler
        if claim is not None:
            await self._preparer.release_invalid(claim)
        await self._publisher.dead_letter(delivery, reason, claimed_message)
        return delivery.ack()

    async def deliver(self, claim: Claim) -> None:
        """Deliver one outbox message, publish its result, and acknowledge it.

        The order makes a crash safe: claim the message, look it up in case it was sent before, attempt it, record the
        outcome in the journal, wait for the result's publisher confirm, and only then acknowledge.

        Raises:
            BadMessage: The message cannot be sent.
            ClaimConflict: Another process has the message, so it was not sent.
            ShuttingDown: No attempt was made.
        """
        claimed_message = claim.claimed
        needs_notes, key = self._content_loader.needs_notes(claimed_message), claimed_message.message.key
        with claim:
            if claim.needs_lookup() and await self._resume_from_journal(claim):
                return claimed_message.delivery.ack()
            if claimed_message.message.decision is not None and await self._discard_or_hold(claim):
                return claimed_message.delivery.ack()
            result, outcome = await self._attempt(claim)
            has_follow_ups = self._publisher.has_follow_ups(claimed_message, outcome)
            # A parked copy keeps its AMQP message_id, and with it its journal key, unless it has none.
            needs_entry = not (isinstance(outcome, Parked) and claimed_message.delivery.publish_id)
            if needs_entry:
                await self._retry(claim.record, encode_entry(claimed_message, outcome), not has_follow_ups)
            self._report(claimed_message, result, outcome)
            if has_follow_ups:
                await self._publisher.publish_outcome(claimed_message, outcome)
                if needs_entry:
                    claim.settle()
            if needs_notes and _is_finished(claimed_message, outcome):
                await self._content_loader.note_finished(claimed_message, key)
            return claimed_message.delivery.ack()

    async def _resume_from_journal(self, claim: Claim) -> bool:
        """Finish publishing any journaled outcome; return whether this message was already attempted."""
        claimed_message = claim.claimed
        earlier: EarlierAttempt = await self._retry(claim.look_up)
        if claimed_message.delivery.redelivered or earlier.risk is not None:
            self._logger.log_redelivery(claimed_message.message, earlier.is_duplicate or earlier.risk)
        entry = earlier.entry
        if entry is not None and earlier.is_duplicate:
            self._logger.log_duplicate(claimed_message, entry.data)
        if entry is not None and not entry.settled:  # even for an identical message, which overwrites the entry
            journaled_message = restore_identity(claimed_message, entry.data)
            await self._publisher.publish_outcome(journaled_message, decode_outcome(entry.data))
            claim.settle()
        return earlier.is_duplicate

    async def _discard_or_hold(self, claim: Claim) -> bool:
        """Carry out a script's decision that has no result; return false if the message is to fail instead."""
        claimed = claim.claimed
        decision = claimed.message.decision
        assert decision is not None
        if decision.action == "reject" or check_cancelled(self._rules, claimed) is not None:
            return False
        if decision.action == "hold":
            await self._publisher.hold(claimed, decision.reason)
            self._logger.log_held(claimed, decision.reason)
            await self._retry(claim.record, encode_held_entry(claimed), True)  # or a duplicate would be held again
        else:
            self._logger.log_discarded(claimed, decision.reason)
            if self._content_loader.needs_notes(claimed):
                await self._content_loader.note_finished(claimed, claimed.message.key)
        return True

    async def _attempt(self, claim: Claim) -> tuple[AttemptResult | Postponed | NotDue, Outcome]:
        """Send the message unless something stands in the way, and decide its outcome."""
        attempt = DeliveryAttempt(claim.claimed, self._options.current, self._clock())
        result = await self._preparer.prepare(claim, attempt)
        if result is None:
            result = await self._attempt_runner.run(attempt, claim.mark_sending)
        if isinstance(result, Postponed) or (isinstance(result, AttemptResult) and result.result != "accepted"):
            result = await self._preparer.review_failure(claim, result)
        if isinstance(result, AttemptResult):
            attempt.duration_ms = int((self._loop.time() - attempt.started_at) * 1000)
        options, now = self._options.current, self._clock()
        outcome = decide_outcome(attempt, result, options=options, names=self._names, now=now, rng=self._rng)
        if self._on_outcome is not None and isinstance(result, AttemptResult) and not isinstance(outcome, Parked):
            self._on_outcome(attempt, result, outcome)
        if isinstance(outcome, Deferred):
            outcome.stored_key = await self._content_loader.offload(claim.claimed.message)
        return result, outcome

    def _report(self, claimed: ClaimedMessage, result: AttemptResult | Postponed | NotDue, outcome: Outcome) -> None:
        """Log an outcome once it is journaled."""
        if isinstance(outcome, Parked):
            assert not isinstance(result, AttemptResult)
            self._logger.log_parked(claimed, result, outcome)
            return
        assert isinstance(result, AttemptResult)
        if result.reason == CANCELLED:
            confirm_cancellation(self._rules, claimed)
        self._logger.log_outcome(claimed, result, outcome)

    async def _wait_for_claim(self, delivery: QueueDelivery, conflict_count: int) -> bool:
        """Wait before trying again to claim a message; return false if it was delayed and acknowledged instead.

        Raises:
            ShuttingDown: The worker stopped or lost the broker.
        """
        if self._stopping or delivery.is_stale:
            raise ShuttingDown
        if conflict_count > MAX_CLAIM_POLLS and delivery.publish_id:
            if await self._publisher.delay_contested(delivery, CONTESTED_DELAY_S):
                return False
            raise ShuttingDown
        await self._sleep(CLAIM_POLL_S)
        return True

    async def wait_for_disk(self) -> None:
        """Wait before the next poll of a local database that cannot be written; raise ``ShuttingDown`` on stop."""
        if self._stopping:
            raise ShuttingDown
        await self._sleep(JOURNAL_POLL_S)

    async def stop(self, grace_s: float = 30.0) -> None:
        """Stop consuming, give running attempts *grace_s* seconds to finish, and requeue everything else."""
        self._stopping = True
        deadline = self._loop.time() + grace_s
        if self._consumer is not None:
            await self._consumer.stop()
        if self._hosts is not None:
            await self._hosts.stop()
        await self._dispatcher.stop(max(grace_s - RESULTS_GRACE_S, grace_s / 2))
        if self.tasks:
            await asyncio.wait(self.tasks, timeout=max(0.0, deadline - self._loop.time()))
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)


def _is_finished(claimed: ClaimedMessage, outcome: Outcome) -> bool:
    """Return whether no retry or dead letter needs the message's content after *outcome*."""
    return not isinstance(outcome, (Deferred, Parked)) and not is_unreported_expiry(claimed.message, outcome)
