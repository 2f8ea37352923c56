# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""The delivery flow: consume the outbox and take each message through to its outcome.

Start reading at ``DeliveryService.deliver``. The dispatcher manages the connections.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import Final

from mtaq.broker.claims import Claims
from mtaq.broker.idempotency import IdempotencyKeys
from mtaq.broker.journal import Journal
from mtaq.broker.port import Broker, Consumer
from mtaq.config import DeliverOptions
from mtaq.deliver import view
from mtaq.deliver.attempt import Attempts
from mtaq.deliver.classify import conclude
from mtaq.deliver.contents import Contents, needs_store
from mtaq.deliver.dispatch import Dispatcher, Stopped
from mtaq.deliver.ending import Ending, HostFailure
from mtaq.deliver.idempotency import Idempotency, owner_headers
from mtaq.deliver.intake import (
    REDELIVERED_HEADER,
    check_queues,
    count_of,
    is_another,
    is_first_time,
    key_of,
    must_ask_journal,
    understand,
)
from mtaq.deliver.lookups import LookUps
from mtaq.deliver.meters import Meters
from mtaq.deliver.names import DeliveryNames
from mtaq.deliver.notices import Notices
from mtaq.deliver.offline import OfflineAddresses
from mtaq.deliver.opening import Opener
from mtaq.deliver.orders import Orders
from mtaq.deliver.parking import UNTIL_HEADER, NotYet, Parked, parked_headers, read_parked
from mtaq.deliver.report import Doubt, Reporter
from mtaq.deliver.requeue import REQUEUE_HEADER
from mtaq.deliver.results import Results, Work
from mtaq.deliver.route import Router, Surroundings, Target
from mtaq.deliver.schedule import Schedule, schedule_of
from mtaq.deliver.signing import Signing
from mtaq.deliver.tls_policy import TlsPolicies
from mtaq.dns.resolver import Resolver
from mtaq.letters.letter import written
from mtaq.model.dns import Ask
from mtaq.model.errors import BadMessage
from mtaq.model.message import OutboxMessage
from mtaq.model.outbox import change_outbox
from mtaq.model.outcome import Outcome
from mtaq.model.parcel import URGENT, BrokerState, Consumed
from mtaq.net.slots import Slots
from mtaq.state.control import LiveControl
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.vocabulary import DELIVERY_HOST_OFFLINE, DELIVERY_UNCHANGED, DELIVERY_WAITING

#: Polling of a message claimed by another process. After the last poll the message is delayed, so that a hung process
#: cannot fill the other processes' prefetch windows.
CLAIM_POLL_S: Final = 0.5
CLAIM_POLLS: Final = 120
SET_ASIDE_S: Final = 60.0
JOURNAL_POLL_S: Final = 0.5
#: Delay before requeuing a message after an unexpected error, so that a persistent fault does not spin.
BUG_PAUSE_S: Final = 30.0
#: The part of the shutdown grace period reserved for publishing results.
RESULTS_GRACE_S: Final = 5.0
#: Rule changes within this interval trigger a single recheck.
RECONSIDER_S: Final = 0.1

_EXPIRED: Final = Ending(
    state="process",
    result="timeout",
    code=554,
    status="5.4.7",
    description=("message expired before it could be delivered"),
    final=True,
)


@dataclass(kw_only=True)
class Tools:
    """The resources that the delivery service depends on.

    Attributes:
        broker: The message queues.
        journal: Durable record of outcomes.
        claims: Cross-process locks on messages in flight.
        content_loader: Access to the message store.
        idempotency_keys: Claimed idempotency keys.
        slots: The instance's connection slots.
        counters: Shared rate limit counters.
        rules: The active runtime rules.
        new_dns_lookup: Creates a DNS lookup for one ARC validation; ``None`` disables validation.
        declare: Declares queues named by messages; ``None`` if ``rabbitmq-declare`` is off.
        peer_may_have_sent: Returns whether another instance may have sent a redelivered message.
        clock: Timezone-aware wall clock.
        sleep: Replaceable in tests.
    """

    broker: Broker
    journal: Journal
    claims: Claims
    contents: Contents
    keys: IdempotencyKeys
    slots: Slots
    meters: Meters
    control: LiveControl
    resolver: Resolver
    tls: TlsPolicies
    surroundings: Surroundings
    events: EventLog
    inquire: Callable[[], Ask] | None = None
    declare: Callable[[str], Awaitable[None]] | None = None
    may_be_sent: Callable[[], bool] = lambda: False
    clock: Callable[[], datetime]
    rng: random.Random
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep


class DeliveryService:
    """Delivers outbox messages until stopped."""

    def __init__(self, options: DeliverOptions, names: DeliveryNames, tools: Tools) -> None:
        """Wire up the delivery stages; nothing runs until ``start``."""
        self._options, self._names, self._tools = options, names, tools
        self._loop = asyncio.get_running_loop()
        self._clock, self._rng, events = tools.clock, tools.rng, tools.events
        self._events = events
        self._claims = tools.claims
        self._router = Router(
            options, resolver=tools.resolver, control=tools.control, surroundings=tools.surroundings, rng=tools.rng
        )
        self._offline = OfflineAddresses(now=self._loop.time, on_offline=self._tell_offline)
        self._opener = Opener(
            options,
            tls=tools.tls,
            router=self._router,
            surroundings=tools.surroundings,
            ehlo_name=names.ehlo_name,
            now=self._loop.time,
            offline=self._offline,
        )
        self._dispatcher = Dispatcher(
            options,
            opener=self._opener,
            slots=tools.slots,
            meters=tools.meters,
            rng=tools.rng,
            on_full=partial(events.write, DELIVERY_WAITING),
            is_crowded=lambda: 2 * len(self._tasks) > names.prefetch,
            prefetch=names.prefetch,
        )
        self._signing = Signing(tools.control, names, inquire=tools.inquire, events=events, clock=tools.clock)
        self._signing.converts = options.delivery_convert_8bit
        self._attempts = Attempts(
            options,
            tls=tools.tls,
            router=self._router,
            dispatcher=self._dispatcher,
            look_ups=LookUps(prefetch=names.prefetch, rng=tools.rng),
            orders=Orders(tools.control, events=events, rng=tools.rng, on_flood=self._reconsider_soon),
            signing=self._signing,
            events=events,
            clock=tools.clock,
            rng=tools.rng,
        )
        self._results = Results(
            names,
            broker=tools.broker,
            journal=tools.journal,
            declare=tools.declare,
            events=events,
            clock=tools.clock,
            sleep=tools.sleep,
        )
        self._notices = Notices(options, names)
        self._contents = tools.contents
        self._idempotency = Idempotency(tools.keys, wait=self._wait_for_disk)
        self._reporter = Reporter(events, now=self._loop.time)
        self._consumer: Consumer | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._stopping = False
        self._reconsidering: asyncio.TimerHandle | None = None
        tools.control.on_change(lambda kinds: self._reconsider_soon())

    def start(self) -> None:
        """Consume the outbox."""
        names = self._names
        self._consumer = self._tools.broker.consume(names.outbox, prefetch=names.prefetch, on_message=self._take)

    def _take(self, consumed: Consumed) -> None:
        """Run each delivery in its own task, so that losing the broker connection does not interrupt it."""
        task = self._loop.create_task(self._deliver_safely(consumed))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _deliver_safely(self, consumed: Consumed) -> None:
        """Deliver a message, logging unexpected errors and requeuing it if it did not finish."""
        is_done = False
        try:
            try:
                await self.deliver(consumed)
                is_done = True
                return
            except Stopped:
                return
            except Exception as error:  # top-level handler: the message stays queued
                self._events.bug(error, message_id=consumed.correlation_id)
            await self._tools.sleep(BUG_PAUSE_S)
        finally:
            if not is_done:
                consumed.requeue()

    async def deliver(self, consumed: Consumed) -> None:
        """Deliver one outbox message, publish its result, and acknowledge it.

        The order makes a crash safe: claim the message, send it, record the outcome in the journal, wait for the
        result's publisher confirm, and only then acknowledge.

        Raises:
            ShuttingDown: No attempt was made.
        """
        key, claims, results = key_of(consumed), self._claims, self._results
        was_here = claims.note_here(key)
        contested = await self._claim(consumed, key)
        if contested is None:
            return None
        try:
            work = Work(consumed, key, await self._read(consumed))
            if await self._is_done(work, contested=contested, was_here=was_here):
                return consumed.ack()
            message, headers = work.message, consumed.headers
            parked = read_parked(headers) if UNTIL_HEADER in headers else None
            schedule = schedule_of(
                message,
                now=self._clock(),
                max_delivertime=timedelta(0, self._options.max_delivertime),
                seen_at=None if parked is None else parked.seen_at,
                flushed=bool(headers.get(REQUEUE_HEADER)),
            )
            if schedule.until is not None:
                return await results.park(work, schedule.until)
            while self._tools.journal.state is BrokerState.DOWN:
                # Don't send unless the outcome can be journaled, or a restart would cause a duplicate.
                await self._wait_for_disk()

            started = self._loop.time()
            ending = _EXPIRED if schedule.action == "expire" else None
            if ending is None and message.idempotency_key is not None:
                ending = await self._idempotency.objection(consumed, key, message, ttl_s=self._options.idempotency_ttl)
            sent = message
            if ending is None:
                made = await self._attempt(work, started, schedule, parked)
                if isinstance(made, NotYet):
                    return await self._park(work, made, schedule, parked)
                (ending, sent), message = made, work.message
                if ending.state == "storage":
                    ending = self._contents.judged(ending, message)

            outcome = self._conclude(
                work, ending, sent, schedule, duration_ms=int((self._loop.time() - started) * 1000)
            )
            if outcome["outcome"] == "deferred":
                await self._contents.put(message, outcome)
            await results.record(work, outcome)  # journal first, so that a crash cannot cause a resend
            claims.note_sent(key)
            self._reporter.report(work, ending, outcome)
            await results.finish(work, outcome)
            return consumed.ack()
        except BadMessage as error:
            reason = str(error)
        finally:
            claims.release(key)
        return await results.bury(consumed, reason)

    async def _attempt(
        self, work: Work, started: float, schedule: Schedule, parked: Parked | None
    ) -> tuple[Ending, OutboxMessage] | NotYet:
        """Load any stored content and run an attempt; return its result or the postponement."""
        try:
            if work.message.key is not None or work.message.template is not None:
                work.message = await self._found(work)
            return await self._attempts.make(
                work.message,
                deadline=started + self._options.delivery_attempt_timeout,
                expires_at=schedule.expires_at,
                parked=parked,
                on_content=partial(self._claims.note_sending, work.key),
                urgent=work.priority >= URGENT,
            )
        except HostFailure as failure:
            return failure.ending, work.message
        except NotYet as why:
            return why

    async def _claim(self, consumed: Consumed, key: bytes) -> bool | None:
        """Claim a message and return whether another copy may have been processed meanwhile.

        Returns ``None`` if another process kept the claim and the message was delayed instead.

        Raises:
            ShuttingDown: The worker stopped or lost the broker while waiting for the claim.
        """
        claims = self._claims
        if not consumed.publish_id and is_first_time(consumed):
            claims.count(key)
        polls = 0
        while not claims.take(key):
            # Claimed by another process, or by this one before a reconnect; the owner will journal the outcome.
            if self._stopping or consumed.is_stale:
                raise Stopped
            if polls >= CLAIM_POLLS and consumed.publish_id:
                if await self._results.set_aside(consumed, SET_ASIDE_S):
                    return None
                raise Stopped
            await self._tools.sleep(CLAIM_POLL_S)
            polls += 1
        if consumed.headers.get(REDELIVERED_HEADER):
            claims.expect_twin(key)  # the unmarked original may arrive after this copy
            return True
        return polls > 0 or claims.expects_twin(key)

    async def _read(self, consumed: Consumed) -> OutboxMessage:
        try:
            message = understand(consumed, self._names.outbox)
            if message.template is None or needs_store(message):
                return message
            name = consumed.correlation_id or consumed.publish_id
            return await written(message, len(consumed.body), now=self._clock(), message_id=name)
        except (BadMessage, MemoryError):
            raise
        except Exception as error:  # would recur on every redelivery
            self._events.bug(error, message_id=consumed.correlation_id)
            raise BadMessage(f"internal error ({type(error).__name__}); see the mtaq log for details") from error

    async def _found(self, work: Work) -> OutboxMessage:
        """Return the message with its stored content resolved; see ``ContentLoader.load``."""
        if not needs_store(work.message):
            return work.message
        return await self._contents.find(work.message, work.consumed.correlation_id or work.consumed.publish_id)

    async def _is_done(self, work: Work, *, contested: bool, was_here: bool) -> bool:
        """Finish publishing any journaled outcome; return whether this message was already attempted."""
        consumed, key, claims, message = work.consumed, work.key, self._claims, work.message
        equal = 0 if consumed.publish_id else claims.counted(key)
        if equal > 1 or must_ask_journal(consumed, attempts=message.attempts, contested=contested):
            entry = await self._results.look_up(key)
            is_done = entry is not None and not is_another(consumed, entry.data, equal)
            if consumed.redelivered:
                doubt: Doubt | None = "interrupted" if claims.was_sending(key) else None
                if doubt is None and not was_here and self._tools.may_be_sent():
                    doubt = "elsewhere"
                self._reporter.redelivered(message, is_done or doubt)
            if entry is not None:
                if is_done:
                    claims.note_sent(key)
                    self._reporter.duplicate(message, entry.data["outcome"])
                if not entry.settled:  # even for an identical message, since its entry will be overwritten
                    await self._results.finish(work, entry.data)
                if is_done:
                    return True
                work.number = count_of(entry.data)
        if not consumed.publish_id:
            work.number += 1
        return False

    def _conclude(
        self, work: Work, ending: Ending, sent: OutboxMessage, schedule: Schedule, *, duration_ms: int
    ) -> Outcome:
        """Build the outcome of an attempt, including any DSN."""
        now = self._clock()
        outcome = conclude(
            ending, sent, schedule, duration_ms=duration_ms, now=now, options=self._options, rng=self._rng
        )
        if work.number:
            work.identify(outcome)
        if ending.changes:
            try:
                check_queues(change_outbox(work.message, ending.changes), self._names.outbox)
                outcome["changes"] = ending.changes
            except BadMessage as error:
                self._events.write(DELIVERY_UNCHANGED, message_id=work.message.message_id, reason=str(error))
        notice = self._notices.due(outcome, ending, work.message, schedule, work.key, now)
        if notice is not None:
            outcome["notice"] = notice
            outcome["result"]["notice"] = notice["kind"]
        return outcome

    async def _park(self, work: Work, why: NotYet, schedule: Schedule, before: Parked | None) -> None:
        """Park a postponed message, at most until it expires."""
        now = self._clock()
        left = schedule.expires_at - now
        until = schedule.expires_at if why.wait_s >= left.total_seconds() else now + timedelta(seconds=why.wait_s)
        self._reporter.parked(work, why, until)
        headers = parked_headers(why, until, schedule.seen_at, before)
        headers |= owner_headers(work.consumed, work.key, work.message)
        await self._results.park(work, until, headers)

    async def _wait_for_disk(self) -> None:
        if self._stopping:
            raise Stopped
        await self._tools.sleep(JOURNAL_POLL_S)

    def reload(self, options: DeliverOptions) -> None:
        """Apply *options* to subsequent messages and connections."""
        self._options = options
        self._router.options = options
        self._opener.options = options
        self._dispatcher.options = options
        self._attempts.options = options
        self._signing.converts = options.delivery_convert_8bit
        self._tools.tls.policies = options.delivery_tls_policies
        self._notices.options = options

    def show(self, what: str) -> list[view.Row]:
        """Return this process's rows for ``sites`` or ``connections``; other topics have none."""
        if what == "sites":
            resting = self._attempts.unwelcome.listed(self._clock())
            return view.sites(self._dispatcher, [*self._offline.listed(), *resting], self._tools.control)
        return view.connections(self._dispatcher, self._loop.time()) if what == "connections" else []

    async def stop(self, grace_s: float = 30.0) -> None:
        """Stop consuming, give running attempts *grace_s* seconds to finish, and requeue everything else."""
        self._stopping = True
        if self._reconsidering is not None:
            self._reconsidering.cancel()
        deadline = self._loop.time() + grace_s
        if self._consumer is not None:
            await self._consumer.stop()
        await self._dispatcher.stop(max(grace_s - RESULTS_GRACE_S, grace_s / 2))
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=max(0.0, deadline - self._loop.time()))
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _reconsider_soon(self) -> None:
        """Schedule a debounced recheck of waiting jobs."""
        if self._reconsidering is None:
            self._reconsidering = self._loop.call_later(RECONSIDER_S, self._reconsider)

    def _reconsider(self) -> None:
        self._reconsidering = None
        self._dispatcher.reconsider()

    def _tell_offline(self, source: str | None, target: Target, reason: str) -> None:
        self._events.write(
            DELIVERY_HOST_OFFLINE, mx_host=target.host, remote_ip=target.address, egress_source=source, reason=reason
        )
