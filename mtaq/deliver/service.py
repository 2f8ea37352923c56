# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""The delivery flow: consume the outbox and take each message through to its outcome.

Start reading at ``DeliveryService.deliver``. The dispatcher manages the connections.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from typing import Final

from mtaq.broker.port import Broker, Consumer
from mtaq.config import DeliverOptions
from mtaq.deliver.attempt import AttemptRunner
from mtaq.deliver.attempt_result import AttemptResult, HostFailure
from mtaq.deliver.bounces import DsnPlanner
from mtaq.deliver.cancellation import check_cancelled, confirm_cancellation
from mtaq.deliver.claimed import ClaimedMessage, read_delivery, validate_result_queues
from mtaq.deliver.classify import MAX_RETRY_S, build_outcome
from mtaq.deliver.combine import count_copies
from mtaq.deliver.connector import Connector
from mtaq.deliver.contents import ContentLoader, needs_store
from mtaq.deliver.delays.parking import ParkingState, Postponed, build_parking_headers, parse_parking_headers
from mtaq.deliver.delays.schedule import Schedule, schedule_message
from mtaq.deliver.idempotency import DuplicateFilter, owner_headers
from mtaq.deliver.journal import Claim, DeliveryJournal, EarlierAttempt
from mtaq.deliver.names import DeliveryNames
from mtaq.deliver.report import DeliveryLogger, is_in_history
from mtaq.deliver.results import ResultPublisher
from mtaq.deliver.routing.accounts import SmarthostAccounts
from mtaq.deliver.routing.hosts import ClusterHosts
from mtaq.deliver.routing.lookups import SlowLookupLimiter
from mtaq.deliver.routing.offline import OfflineAddresses
from mtaq.deliver.routing.reroute import Rerouted
from mtaq.deliver.routing.router import NetworkContext, Router, Target
from mtaq.deliver.rules import DeliveryRules
from mtaq.deliver.scheduler import view
from mtaq.deliver.scheduler.backoff import Overload, early_retry_s
from mtaq.deliver.scheduler.counters import DeliveryCounters
from mtaq.deliver.scheduler.dispatch import Dispatcher, ShuttingDown
from mtaq.deliver.scheduler.ready import ReadyQueue
from mtaq.deliver.signing import SigningPlanner
from mtaq.deliver.tls.policy import TlsPolicies
from mtaq.dns.resolver import Resolver
from mtaq.feedback.outgoing import OutgoingFeedback
from mtaq.feedback.records import Feedback
from mtaq.localdb.idempotency import IdempotencyKeys
from mtaq.model.amqp_headers import GRACE_HEADER, PARKED_UNTIL_HEADER, REQUEUE_HEADER, Headers
from mtaq.model.dns import DnsLookup
from mtaq.model.errors import BadMessage, ClaimConflict
from mtaq.model.message import OutboxMessage
from mtaq.model.outbox import apply_outbox_changes
from mtaq.model.outcome import Outcome
from mtaq.model.queue_message import URGENT_PRIORITY, QueueDelivery
from mtaq.net.slots import ConnectionSlots
from mtaq.state.refresh_tokens import RefreshTokenStore
from mtaq.state.rule_set import LiveRules
from mtaq.state.rules.route import LMTP_SITE_PREFIX, RouteRule
from mtaq.telemetry.event_types import (
    CANCELLED,
    DELIVERY_BACKOFF,
    DELIVERY_HOST_OFFLINE,
    DELIVERY_UNCHANGED,
    DELIVERY_WAITING,
)
from mtaq.telemetry.events import EventLog
from mtaq.templating.render import render_message_async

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
#: Rule changes within this interval trigger a single recheck.
RECHECK_DEBOUNCE_S: Final = 0.1

_EXPIRED_RESULT: Final = AttemptResult(
    state="process",
    result="timeout",
    code=554,
    status="5.4.7",
    description="message expired before it could be delivered",
    final=True,
)


@dataclass(kw_only=True)
class DeliveryResources:
    """The resources that the delivery service depends on.

    Attributes:
        broker: The message queues.
        journal: Claims on messages in flight, and the durable record of their outcomes.
        content_loader: Access to the message store.
        idempotency_keys: Claimed idempotency keys.
        slots: The instance's connection slots.
        counters: Shared rate limit counters.
        rules: The active runtime rules.
        new_dns_lookup: Creates a DNS lookup for one ARC validation; ``None`` disables validation.
        declare: Declares queues named by messages; ``None`` if ``rabbitmq-declare`` is off.
        hosts: The owners of the cluster's source IPs; ``None`` on a single host.
        feedback: Prepares mail for feedback; ``None`` if those features are off.
        clock: Timezone-aware wall clock.
        sleep: Replaceable in tests.
    """

    broker: Broker
    journal: DeliveryJournal
    content_loader: ContentLoader
    idempotency_keys: IdempotencyKeys
    slots: ConnectionSlots
    counters: DeliveryCounters
    rules: LiveRules
    resolver: Resolver
    tls: TlsPolicies
    network: NetworkContext
    events: EventLog
    new_dns_lookup: Callable[[], DnsLookup] | None = None
    declare: Callable[[str], Awaitable[None]] | None = None
    hosts: ClusterHosts | None = None
    feedback: OutgoingFeedback | None = None
    refresh_tokens: RefreshTokenStore | None = None
    clock: Callable[[], datetime]
    rng: random.Random
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep


class DeliveryService:
    """Delivers outbox messages until stopped."""

    def __init__(self, options: DeliverOptions, names: DeliveryNames, resources: DeliveryResources) -> None:
        """Wire up the delivery stages; nothing runs until ``start``."""
        self._options, self._names, self._resources = options, names, resources
        self._loop = asyncio.get_running_loop()
        self._clock, self._rng, events = resources.clock, resources.rng, resources.events
        self._events = events
        self._journal = resources.journal
        self._router = Router(
            options, resolver=resources.resolver, rules=resources.rules, network=resources.network, rng=resources.rng
        )
        self._accounts = SmarthostAccounts(self._router, resources.rules, events, resources.refresh_tokens)
        self._offline_addresses = OfflineAddresses(now=self._loop.time, on_offline=self._log_offline)
        self._connector = Connector(
            options,
            tls=resources.tls,
            router=self._router,
            accounts=self._accounts,
            network=resources.network,
            ehlo_name=names.ehlo_name,
            now=self._loop.time,
            offline=self._offline_addresses,
            rules=resources.rules,
        )
        self._dispatcher = Dispatcher(
            options,
            connector=self._connector,
            slots=resources.slots,
            counters=resources.counters,
            rng=resources.rng,
            on_full=partial(events.write, DELIVERY_WAITING),
            is_congested=lambda: 2 * len(self._tasks) > names.prefetch,
            on_backoff=self._log_backoff,
            prefetch=names.prefetch,
        )
        self._signing_planner = SigningPlanner(
            resources.rules, names, new_dns_lookup=resources.new_dns_lookup, events=events, clock=resources.clock
        )
        self._signing_planner.convert_8bit = options.delivery_convert_8bit
        self._attempt_runner = AttemptRunner(
            options,
            tls=resources.tls,
            router=self._router,
            accounts=self._accounts,
            dispatcher=self._dispatcher,
            lookups=SlowLookupLimiter(prefetch=names.prefetch, rng=resources.rng),
            delivery_rules=DeliveryRules(
                resources.rules, events=events, rng=resources.rng, on_flood=self._schedule_recheck
            ),
            signing_planner=self._signing_planner,
            hosts=resources.hosts,
            feedback=resources.feedback,
            events=events,
            clock=resources.clock,
            rng=resources.rng,
        )
        self._publisher = ResultPublisher(
            names,
            broker=resources.broker,
            content_loader=resources.content_loader,
            declare=resources.declare,
            events=events,
            clock=resources.clock,
            sleep=resources.sleep,
        )
        self._retry = self._publisher.retry_while_unavailable
        self._dsn_planner = DsnPlanner(options, names)
        self._content_loader = resources.content_loader
        self._duplicate_filter = DuplicateFilter(resources.idempotency_keys, wait=self._wait_for_disk)
        self._logger = DeliveryLogger(events, now=self._loop.time)
        self._consumer: Consumer | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._stopping = False
        self._recheck_timer: asyncio.TimerHandle | None = None
        resources.rules.on_change(lambda rule_types: self._schedule_recheck())

    def start(self) -> None:
        """Consume the outbox."""
        names = self._names
        self._consumer = self._resources.broker.consume(
            names.outbox, prefetch=names.prefetch, on_message=self._on_message
        )
        if self._resources.hosts is not None:
            self._resources.hosts.start(self._on_message)

    def _on_message(self, delivery: QueueDelivery) -> None:
        """Run each delivery in its own task, so that losing the broker connection does not interrupt it."""
        task = self._loop.create_task(self._deliver_safely(delivery))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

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
            await self._resources.sleep(ERROR_REQUEUE_DELAY_S)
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
            claimed_message = self._read(delivery)
            if claimed_message.may_have_other_key:
                claimed_message.key = await self._retry(self._journal.choose_key, claimed_message)
            claim, conflict_count = self._journal.create_claim(claimed_message), 0
            message = claimed_message.message
            if message.template is not None and (feedback := self._resources.feedback) is not None:
                message = feedback.add_template_variable(message, claimed_message.default_message_id)
                claimed_message.message = message
            if message.template is not None and not needs_store(message):
                message = await self._render(claimed_message)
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
        if claim is not None and claim.has_idempotency_key:
            await self._duplicate_filter.release_unsent(delivery, claim.claimed.message)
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
        with claim:
            if claim.needs_lookup() and await self._resume_from_journal(claim):
                return claimed_message.delivery.ack()
            result, outcome = await self._attempt(claim)
            has_follow_ups = self._publisher.has_follow_ups(claimed_message, outcome)
            # A parked copy keeps its AMQP message_id, and with it its journal key, unless it has none.
            needs_entry = result is not None or not claimed_message.delivery.publish_id
            if needs_entry:
                await self._retry(claim.record, outcome, not has_follow_ups)
            if result is not None:
                self._report(claimed_message, result, outcome)
            if has_follow_ups:
                await self._publisher.publish_outcome(claimed_message, outcome)
                if needs_entry:
                    claim.settle()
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
            await self._publisher.publish_outcome(claimed_message, entry.data)
            claim.settle()
        return earlier.is_duplicate

    async def _attempt(self, claim: Claim) -> tuple[AttemptResult | None, Outcome]:
        """Attempt the message if it is due. The result is ``None`` if the outcome is to park it instead."""
        claimed_message = claim.claimed
        message, headers = claimed_message.message, claimed_message.delivery.headers
        parking_state = parse_parking_headers(headers) if PARKED_UNTIL_HEADER.is_in(headers) else None
        schedule = schedule_message(
            message,
            now=self._clock(),
            max_delivertime=timedelta(0, self._options.max_delivertime),
            seen_at=None if parking_state is None else parking_state.seen_at,
            was_held=parking_state is not None and parking_state.was_held,
            grace_until=None if parking_state is None else parking_state.grace_until,
            flushed=REQUEUE_HEADER.read(headers),
        )
        if schedule.until is not None and check_cancelled(self._resources.rules, claimed_message) is None:
            self._logger.log_scheduled(claimed_message, schedule.until)
            return None, _build_parked_outcome(claimed_message, schedule.until, None)
        while not self._journal.is_writable:
            # Don't send unless the outcome can be journaled, or a restart would cause a duplicate.
            await self._wait_for_disk()
        started_at = self._loop.time()
        try:
            result, rewritten_message = await self._send(claim, started_at, schedule, parking_state)
            if result.reason == CANCELLED:
                await self._duplicate_filter.release(claimed_message.delivery, message, claim.has_idempotency_key)
        except Postponed as postponement:
            postponement.with_traceback(None)  # a reference cycle through the job's future would keep the content
            return None, self._postpone(claimed_message, postponement, schedule, parking_state)
        duration_ms = int((self._loop.time() - started_at) * 1000)
        outcome = self._build_outcome(claimed_message, result, rewritten_message, schedule, duration_ms=duration_ms)
        if outcome["outcome"] == "deferred":
            await self._content_loader.offload(claimed_message.message, outcome)
        elif (feedback := self._resources.feedback) is not None and _is_bad_mailbox(result, outcome):
            rejection = Feedback("bounce", result.description, result.code, result.status, "bad-mailbox")
            is_lmtp, is_from_mx = result.site.startswith(LMTP_SITE_PREFIX), not self._is_smarthost_site(result.site)
            feedback.handle_rejection(
                claimed_message.message, rewritten_message, rejection, is_lmtp=is_lmtp, is_from_mx=is_from_mx
            )
        return result, outcome

    def _is_smarthost_site(self, site: str) -> bool:
        """Return whether *site* has a host that any route uses as its smarthost."""
        routes, hosts = self._resources.rules.tables.get("routes"), site.split(",")
        rules: list[RouteRule] = [self._router.default_rule, *(routes.by_name.values() if routes is not None else ())]
        return any(address.host in hosts for rule in rules for address in rule.addresses)

    async def _send(
        self, claim: Claim, started_at: float, schedule: Schedule, parking_state: ParkingState | None
    ) -> tuple[AttemptResult, OutboxMessage]:
        """Send the message, unless it is cancelled, expired or a duplicate; see ``AttemptRunner.run``.

        Raises:
            Postponed: No attempt was made; the message must be parked.
        """
        claimed_message = claim.claimed
        message = claimed_message.message
        if (cancelled_result := check_cancelled(self._resources.rules, claimed_message)) is not None:
            return cancelled_result, message
        if schedule.action == "expire":
            return _EXPIRED_RESULT, message
        if message.idempotency_key is not None and not claim.has_idempotency_key:
            ttl_s = self._options.idempotency_ttl
            duplicate_result = await self._duplicate_filter.check(claimed_message.delivery, message, ttl_s=ttl_s)
            if duplicate_result is not None:
                return duplicate_result, message
            claim.has_idempotency_key = True
        try:
            if (message.key is not None or message.template is not None) and needs_store(message):
                message = await self._content_loader.load(message, claimed_message.default_message_id)
                claimed_message.message = message
            result, rewritten_message = await self._attempt_runner.run(
                message,
                deadline=started_at + self._options.delivery_attempt_timeout,
                expires_at=schedule.parking_deadline,
                parked=parking_state,
                on_content=claim.mark_sending,
                claimed=claimed_message,
                urgent=claimed_message.priority >= URGENT_PRIORITY,
            )
        except HostFailure as failure:
            result, rewritten_message = failure.result, message
        if result.state == "storage":
            result = self._content_loader.classify_storage_error(result, message)
        return result, rewritten_message

    def _report(self, claimed_message: ClaimedMessage, result: AttemptResult, outcome: Outcome) -> None:
        """Log an outcome that has been journaled."""
        if result.reason == CANCELLED:
            confirm_cancellation(self._resources.rules, claimed_message)
        self._logger.log_outcome(claimed_message, result, outcome)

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
        await self._resources.sleep(CLAIM_POLL_S)
        return True

    def _read(self, delivery: QueueDelivery) -> ClaimedMessage:
        try:
            return read_delivery(delivery, self._names.outbox)
        except (BadMessage, MemoryError):
            raise
        except Exception as error:
            raise self._describe_bug(delivery, error) from error

    async def _render(self, claimed_message: ClaimedMessage) -> OutboxMessage:
        delivery, message_id = claimed_message.delivery, claimed_message.default_message_id
        try:
            return await render_message_async(
                claimed_message.message, len(delivery.body), now=self._clock(), message_id=message_id
            )
        except (BadMessage, MemoryError):
            raise
        except Exception as error:
            raise self._describe_bug(delivery, error) from error

    def _describe_bug(self, delivery: QueueDelivery, error: Exception) -> BadMessage:
        """Log an error that would recur on every redelivery, and return the exception that dead-letters the message."""
        self._events.bug(error, message_id=delivery.correlation_id)
        return BadMessage(f"internal error ({type(error).__name__}); see the mtaq log for details")

    def _build_outcome(
        self,
        claimed_message: ClaimedMessage,
        result: AttemptResult,
        rewritten_message: OutboxMessage,
        schedule: Schedule,
        *,
        duration_ms: int,
    ) -> Outcome:
        """Build the outcome of an attempt, including any DSN."""
        now, rng = self._clock(), self._rng
        if result.result != "accepted" and not result.final:
            if (retry_s := early_retry_s(result, rewritten_message, self._options)) is not None:
                result = replace(result, retry_after_s=retry_s)
            elif count_copies(rewritten_message, rewritten_message.content) != 1:
                # The recipients of one submission get the same jitter, so that their retries can be combined too.
                rng = random.Random(f"{rewritten_message.message_id.rpartition('.')[0]} {rewritten_message.attempts}")  # noqa: S311
        outcome = build_outcome(
            result, rewritten_message, schedule, duration_ms=duration_ms, now=now, options=self._options, rng=rng
        )
        claimed_message.add_identity(outcome)
        if outcome["outcome"] == "delivered":
            outcome["result"]["recipient"] = claimed_message.message.recipient  # before any rewrite rule
        if result.changes:
            try:
                validate_result_queues(
                    apply_outbox_changes(claimed_message.message, result.changes), self._names.outbox
                )
                outcome["changes"] = result.changes
            except BadMessage as error:
                message_id, copy_id = claimed_message.message.message_id, claimed_message.identity.id
                self._events.write(DELIVERY_UNCHANGED, message_id=message_id, copy_id=copy_id, reason=str(error))
        dsn = self._dsn_planner.plan(outcome, result, claimed_message.message, schedule, claimed_message.key, now)
        if dsn is not None:
            feedback = self._resources.feedback
            if feedback is not None and (link_start := feedback.find_link_start(claimed_message.message)):
                dsn["mask"] = link_start
            outcome["notice"] = dsn
            outcome["result"]["notice"] = dsn["kind"]
        return outcome

    def _postpone(
        self,
        claimed_message: ClaimedMessage,
        postponement: Postponed,
        schedule: Schedule,
        previous_parking_state: ParkingState | None,
    ) -> Outcome:
        """Decide to park a message, at most until it expires, or to pass it to the host that has its source IP."""
        now, grace_headers = self._clock(), GRACE_HEADER.write(schedule.grace_until)
        if isinstance(postponement, Rerouted):
            queue = postponement.choose_queue(self._names.outbox, claimed_message.priority)
            self._logger.log_rerouted(claimed_message.message, postponement.source, queue)
            headers = postponement.build_headers(
                claimed_message.delivery.headers,
                now=now,
                seen_at=schedule.seen_at,
                is_recorded=is_in_history(claimed_message),
            )
            headers |= grace_headers | owner_headers(claimed_message.delivery, claimed_message.message)
            return _build_parked_outcome(claimed_message, now, headers, queue)
        until = now + timedelta(seconds=min(postponement.wait_s, MAX_RETRY_S))
        is_held = postponement.is_held and claimed_message.message.expires_at is None
        if not is_held and schedule.action != "expire":  # cancelled mail may have to wait after it has expired
            until = min(until, schedule.parking_deadline)
        self._logger.log_parked(claimed_message, postponement, until)
        headers = grace_headers | build_parking_headers(postponement, until, schedule.seen_at, previous_parking_state)
        headers |= owner_headers(claimed_message.delivery, claimed_message.message)
        return _build_parked_outcome(claimed_message, until, headers)

    async def _wait_for_disk(self) -> None:
        if self._stopping:
            raise ShuttingDown
        await self._resources.sleep(JOURNAL_POLL_S)

    def reload(self, options: DeliverOptions) -> None:
        """Apply *options* to subsequent messages and connections."""
        self._options = options
        self._router.options = options
        self._accounts.refresh()
        self._schedule_recheck()  # waiting mail may have another route now
        self._connector.options = options
        self._dispatcher.options = options
        self._attempt_runner.options = options
        self._signing_planner.convert_8bit = options.delivery_convert_8bit
        self._resources.tls.policies = options.delivery_tls_policies
        self._dsn_planner.options = options

    def show(self, topic: str) -> list[view.Row]:
        """Return this process's rows for ``sites`` or ``connections``; other topics have none."""
        if topic == "sites":
            backoffs = self._attempt_runner.ip_backoff.list_active(self._clock())
            return view.site_rows(
                self._dispatcher, [*self._offline_addresses.list_offline(), *backoffs], self._resources.rules
            )
        return view.connection_rows(self._dispatcher, self._loop.time()) if topic == "connections" else []

    async def stop(self, grace_s: float = 30.0) -> None:
        """Stop consuming, give running attempts *grace_s* seconds to finish, and requeue everything else."""
        self._stopping = True
        if self._recheck_timer is not None:
            self._recheck_timer.cancel()
        deadline = self._loop.time() + grace_s
        if self._consumer is not None:
            await self._consumer.stop()
        if self._resources.hosts is not None:
            await self._resources.hosts.stop()
        await self._dispatcher.stop(max(grace_s - RESULTS_GRACE_S, grace_s / 2))
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=max(0.0, deadline - self._loop.time()))
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _schedule_recheck(self) -> None:
        """Schedule a debounced check of the waiting jobs against the current limits and pauses."""
        if self._recheck_timer is None:
            self._recheck_timer = self._loop.call_later(RECHECK_DEBOUNCE_S, self._recheck_waiting)

    def _recheck_waiting(self) -> None:
        self._recheck_timer = None
        self._dispatcher.recheck_waiting()

    def _log_offline(self, source: str | None, target: Target, reason: str) -> None:
        self._events.write(
            DELIVERY_HOST_OFFLINE, mx_host=target.host, remote_ip=target.address, egress_source=source, reason=reason
        )

    def _log_backoff(self, queue: ReadyQueue, overload: Overload, result: AttemptResult) -> None:
        self._events.write(
            DELIVERY_BACKOFF,
            site=queue.route.site,
            egress_source=queue.source,
            reason=overload,
            connections=int(queue.backoff_limit),
            reply_code=result.code,
            enhanced_code=result.status,
            reply_text=result.description,
        )


def _is_bad_mailbox(result: AttemptResult, outcome: Outcome) -> bool:
    """Return whether a server has said for good that the recipient does not exist."""
    is_permanent = result.final and result.has_remote_reply and (result.code or 0) >= 500
    return is_permanent and outcome["result"].get("category") == "bad-mailbox"


def _build_parked_outcome(
    claimed_message: ClaimedMessage, until: datetime, headers: Headers | None, queue: str = ""
) -> Outcome:
    """Return the outcome that republishes a message with a delay, or to the host queue *queue*.

    Args:
        headers: The new parking headers; ``None`` keeps the current ones.
    """
    outcome: Outcome = {"outcome": "parked", "next": until.isoformat()}
    if queue:
        outcome["queue"] = queue
    if headers is not None:
        outcome["headers"] = headers
    claimed_message.add_identity(outcome)
    return outcome
