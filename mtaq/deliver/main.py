"""Wire up the stages of delivery, and run them in a worker process."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

from mtaq.broker.health import BrokerHealth, connect_with_retry
from mtaq.broker.port import Broker
from mtaq.broker.setup import create_broker, declare_named_queue
from mtaq.config import DeliverOptions, Settings
from mtaq.config.process import GRACE_S
from mtaq.deliver.attempt import AttemptRunner
from mtaq.deliver.connector import Connector
from mtaq.deliver.contents import ContentLoader
from mtaq.deliver.dead_letter_bounces import DeadLetterBouncer
from mtaq.deliver.delays.auto_requeue import AutoRequeuer
from mtaq.deliver.delays.release import ReleasePolicy
from mtaq.deliver.idempotency import DuplicateFilter
from mtaq.deliver.live_options import LiveOptions
from mtaq.deliver.names import DeliveryNames
from mtaq.deliver.outcome_feedback import apply_feedback
from mtaq.deliver.preparation import MessagePreparer
from mtaq.deliver.report import DeliveryLogger
from mtaq.deliver.results import ResultPublisher
from mtaq.deliver.results_limit import ResultsLimiter
from mtaq.deliver.routing.accounts import SmarthostAccounts
from mtaq.deliver.routing.hosts import ClusterHosts
from mtaq.deliver.routing.lookups import SlowLookupLimiter
from mtaq.deliver.routing.offline import OfflineAddresses
from mtaq.deliver.routing.router import NetworkContext, Router
from mtaq.deliver.rules import DeliveryRules
from mtaq.deliver.scheduler import view
from mtaq.deliver.scheduler.counters import DeliveryCounters
from mtaq.deliver.scheduler.dispatch import Dispatcher
from mtaq.deliver.senders import is_sender_credible, is_trusted
from mtaq.deliver.service import DeliveryService
from mtaq.deliver.signing import SigningPlanner
from mtaq.deliver.sources import SourceRotation
from mtaq.deliver.store_eviction import limit_store_size
from mtaq.deliver.store_sweep import sweep_store
from mtaq.deliver.tls.contexts import smtp_client_context
from mtaq.deliver.tls.policy import TlsPolicies
from mtaq.deliver.tls.setup import TlsManager
from mtaq.feedback.outgoing import OutgoingFeedback
from mtaq.feedback.service import PRUNE_INTERVAL_S, FeedbackService
from mtaq.limits.slots import ConnectionSlots, open_slots
from mtaq.model.dns import DnsLookup
from mtaq.model.queue_message import BrokerState
from mtaq.model.times import utc_now
from mtaq.net.addresses import is_local_ip, is_private, list_host_ips, local_networks
from mtaq.protocols.dns.resolver import Resolver, create_resolver
from mtaq.rules.hostnames import Hostnames
from mtaq.rules.refresh_tokens import RefreshTokenStore
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.state import create_state
from mtaq.runtime.tasks import BackgroundTasks
from mtaq.storage.content.store import open_message_store
from mtaq.storage.delivery_stores import open_delivery_stores
from mtaq.storage.idempotency.local import IdempotencyKeys
from mtaq.storage.journal.local import DeliveryJournal
from mtaq.storage.stores import open_stores
from mtaq.telemetry.event_types import DELIVERY_WAITING
from mtaq.telemetry.events import EventLog

#: Timeout for ARC key lookups when the chain was not validated on receipt.
ARC_LOOKUP_TIMEOUT_S = 20.0
#: Maximum delay for batching acks. This is safe because the journal catches redeliveries.
MAX_ACK_DELAY_S = 0.02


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


class DeliveryPipeline:
    """The delivery service and the stages behind it. Nothing runs until ``service.start``."""

    def __init__(self, initial_options: DeliverOptions, names: DeliveryNames, resources: DeliveryResources) -> None:
        self._resources = resources
        self.options = options = LiveOptions(initial_options)
        rules, events, clock, rng = resources.rules, resources.events, resources.clock, resources.rng
        now = asyncio.get_running_loop().time
        logger = DeliveryLogger(events, now=now)
        router = Router(
            options,
            resolver=resources.resolver,
            rules=rules,
            network=resources.network,
            rng=rng,
            own_hostname=partial(names.ehlo_name, None),
        )
        self._accounts = accounts = SmarthostAccounts(router, rules, events, resources.refresh_tokens)
        self._offline_addresses = OfflineAddresses(now=now, on_offline=logger.log_offline)
        connector = Connector(
            options, tls=resources.tls, router=router, accounts=accounts, network=resources.network,
            ehlo_name=names.ehlo_name, now=now, offline=self._offline_addresses, rules=rules,
        )  # fmt: skip
        self._dispatcher = dispatcher = Dispatcher(
            options, connector=connector, slots=resources.slots, counters=resources.counters, rng=rng,
            on_full=partial(events.write, DELIVERY_WAITING), on_backoff=logger.log_backoff,
            is_congested=lambda: 2 * len(self.service.tasks) > names.prefetch, prefetch=names.prefetch,
        )  # fmt: skip
        self.delivery_rules = DeliveryRules(rules, events=events, rng=rng, on_flood=dispatcher.schedule_recheck)
        self._sources = SourceRotation(
            options, dispatcher=dispatcher, accounts=accounts, delivery_rules=self.delivery_rules, tls=resources.tls,
            hosts=resources.hosts, events=events, clock=clock, rng=rng,
        )  # fmt: skip
        signing_planner = SigningPlanner(
            options, rules, names, new_dns_lookup=resources.new_dns_lookup, events=events, clock=clock
        )
        attempt_runner = AttemptRunner(
            options, router=router, accounts=accounts, sources=self._sources, delivery_rules=self.delivery_rules,
            signing_planner=signing_planner, tls=resources.tls, feedback=resources.feedback,
            lookups=SlowLookupLimiter(prefetch=names.prefetch, rng=rng), close_idle=dispatcher.close_idle,
            events=events, clock=clock, rng=rng,
        )  # fmt: skip
        preparer = MessagePreparer(
            options, outbox=names.outbox, journal=resources.journal, rules=rules,
            duplicate_filter=DuplicateFilter(resources.idempotency_keys, wait=self._wait_for_disk),
            content_loader=resources.content_loader, feedback=resources.feedback, wait_for_disk=self._wait_for_disk,
            events=events, clock=clock,
        )  # fmt: skip
        publisher = ResultPublisher(
            names, broker=resources.broker, content_loader=resources.content_loader, declare=resources.declare,
            events=events, clock=clock, sleep=resources.sleep,
        )  # fmt: skip
        self.dead_letter_bouncer = DeadLetterBouncer(
            options, names, broker=resources.broker, publisher=publisher, rules=rules, events=events, clock=clock
        )
        on_outcome = None if resources.feedback is None else partial(apply_feedback, resources.feedback, router)
        self.service: DeliveryService = DeliveryService(
            options, names, broker=resources.broker, hosts=resources.hosts, journal=resources.journal, rules=rules,
            preparer=preparer, attempt_runner=attempt_runner, dispatcher=dispatcher,
            content_loader=resources.content_loader, publisher=publisher, on_outcome=on_outcome, logger=logger,
            events=events, clock=clock, rng=rng, sleep=resources.sleep,
        )  # fmt: skip
        rules.on_change(lambda rule_types: dispatcher.schedule_recheck())

    async def _wait_for_disk(self) -> None:
        await self.service.wait_for_disk()

    def reload(self, options: DeliverOptions) -> None:
        """Apply *options* to subsequent messages and connections."""
        self.options.current = options
        self._accounts.refresh()
        self._dispatcher.schedule_recheck()  # waiting mail may have another route now

    def show(self, topic: str) -> list[view.Row]:
        """Return this process's rows for ``sites`` or ``connections``; other topics have none."""
        if topic == "sites":
            backoffs = self._sources.ip_backoff.list_active(self._resources.clock())
            skipped = [*self._offline_addresses.list_offline(), *backoffs]
            return view.site_rows(self._dispatcher, skipped, self._resources.rules)
        now = asyncio.get_running_loop().time()
        return view.connection_rows(self._dispatcher, now) if topic == "connections" else []


class DeliveryWorker:
    """A delivery worker and the resources it owns. They are closed in the reverse order of their registration."""

    def __init__(self, settings: Settings, events: EventLog, *, number: int, is_first: bool = True) -> None:
        """Prepare worker *number*. The first worker of each supervisor also runs the periodic tasks."""
        self._settings = settings
        self._events = events
        self._broker = create_broker(settings, f"deliver {number}", settle_within_s=MAX_ACK_DELAY_S)
        self._broker_health = BrokerHealth(self._broker)
        self._state = create_state(settings, self._broker, events, for_delivery=True)
        self._hostnames = Hostnames(self._state)
        self._exit_stack = stack = AsyncExitStack()
        run_directory, data_directory = Path(settings.process.run_directory), Path(settings.process.data_directory)
        self._counters = stack.enter_context(closing(DeliveryCounters(run_directory, data_directory)))
        self._slots = stack.enter_context(closing(open_slots(settings, "out")))
        self._store = open_message_store(settings.storage)
        if self._store is not None:
            stack.push_async_callback(self._store.close)
        stores = open_stores(settings, events)
        stack.push_async_callback(stores.close)
        self._stores = open_delivery_stores(
            stores, settings, self._broker, events,
            slots=self._slots, daily_counts=self._counters.daily_counts, is_first=is_first,
        )  # fmt: skip
        self._counters.shares = self._stores.shares
        stack.push_async_callback(self._broker.close)
        stack.push_async_callback(self._state.stop)
        self._pipeline: DeliveryPipeline | None = None
        self._worker_number = number
        self._is_first_worker = is_first
        self._reload_callbacks: list[Callable[[Settings], None]] = []

    @property
    def broker(self) -> Broker:
        """The worker's message broker."""
        return self._broker

    @property
    def broker_state(self) -> BrokerState:
        """The state of the broker connection."""
        state = self._broker.state if self._pipeline is not None else BrokerState.DOWN
        return self._broker_health.state if state is BrokerState.UP else state

    def describe_obstacle(self) -> str:
        """Return why this worker cannot deliver although its broker is up, or an empty string."""
        outbox = self._settings.queues.rabbitmq_outbox
        return self._stores.describe_obstacle() or self._broker.describe_consumer_failure(outbox)

    async def start(self) -> None:
        """Open the local journal and idempotency key store."""
        await self._stores.start()

    async def queues_ready(self) -> None:
        """Connect to the broker, load the rules, and start delivering.

        Raises:
            ConfigError: The rule database is unusable.
        """
        await asyncio.gather(connect_with_retry(self._broker, self._events), self._state.start())
        if self._settings.state.cluster_exchange:
            self._broker.subscribe(self._settings.state.cluster_exchange, self._on_broadcast)
        settings, resolver = self._settings, create_resolver(self._settings)
        if settings.reception.smtp_hostname is None:
            await self._hostnames.resolve([*list_host_ips(), *settings.deliver.smtp_default_ips], resolver)
        queues, hosts = settings.queues, await self._join_cluster()
        tls = TlsManager(
            settings,
            resolver=resolver,
            broker=self._broker,
            events=self._events,
            hostname=self._ehlo_name(None),
            number=self._worker_number,
            is_first=self._is_first_worker,
            rules=self._state.rules,
        )
        resources = DeliveryResources(
            broker=self._broker,
            journal=self._stores.journal,
            content_loader=ContentLoader(self._store, settings.storage, events=self._events, clock=utc_now),
            idempotency_keys=self._stores.idempotency_keys,
            slots=self._slots,
            counters=self._counters,
            rules=self._state.rules,
            resolver=resolver,
            tls=tls.policies,
            network=NetworkContext(
                is_own=partial(is_local_ip, networks=local_networks()),
                is_private=is_private,
                unverified_tls=smtp_client_context(verified=False),
                verified_tls=smtp_client_context(verified=True),
            ),
            events=self._events,
            new_dns_lookup=partial(resolver.bounded_lookup, timeout_s=ARC_LOOKUP_TIMEOUT_S),
            declare=partial(declare_named_queue, settings, self._broker) if queues.rabbitmq_declare else None,
            hosts=hosts,
            feedback=await self._start_feedback() if settings.feedback.is_enabled else None,
            refresh_tokens=RefreshTokenStore(settings.database_address),
            clock=utc_now,
            rng=random.SystemRandom(),
        )
        names = DeliveryNames(
            ehlo_name=self._ehlo_name,
            outbox=queues.rabbitmq_outbox,
            dead=queues.rabbitmq_dead,
            inbox=queues.rabbitmq_inbox or None,
            results=queues.rabbitmq_results,
            success=queues.rabbitmq_success,
            failure=queues.rabbitmq_failure,
            retry=queues.rabbitmq_retry,
            authserv_id=settings.reception.smtp_authserv_id or settings.reception.smtp_hostname,
            dsn=settings.dsn_queue,
            may_bounce=self._may_bounce,
            is_trusted=self._is_trusted,
            server_id=settings.process.server_id,
            prefetch=queues.rabbitmq_qos,
        )
        pipeline = DeliveryPipeline(settings.deliver, names, resources)
        stack = self._exit_stack
        await tls.start()
        stack.push_async_callback(tls.stop)
        if self._is_first_worker:
            await self._start_results_limiter()
        pipeline.service.start()
        stack.push_async_callback(pipeline.service.stop, GRACE_S)
        stack.push_async_callback(self._stores.peers.announce_shutdown)
        self._pipeline = pipeline
        self._reload_callbacks += [lambda settings: pipeline.reload(settings.deliver), tls.reload]
        requeuer = self._build_auto_requeuer(pipeline)
        requeuer.start()
        stack.push_async_callback(requeuer.stop)
        if hosts is not None:
            hosts.on_available = requeuer.request_sweep
        tasks = await stack.enter_async_context(BackgroundTasks(self._events))
        if self._store is not None and settings.storage.storage_policy != "none" and self._is_first_worker:
            tasks.start(sweep_store(self._store, self._broker, settings, self._events))
            if settings.storage.storage_max_size is not None:
                tasks.start(limit_store_size(self._store, self._broker, settings, self._events))
        if self._is_first_worker:
            tasks.keep_running(partial(pipeline.dead_letter_bouncer.run, Path(settings.process.data_directory)))
        tasks.keep_running(self._watch_broker)

    async def _start_results_limiter(self) -> None:
        limiter = ResultsLimiter(lambda: self._settings, self._broker, self._events)
        await limiter.check()  # before new results can take a queue over a new limit
        tasks = await self._exit_stack.enter_async_context(BackgroundTasks(self._events))
        tasks.keep_running(limiter.run)

    async def _join_cluster(self) -> ClusterHosts | None:
        """Return the cluster's hosts, or ``None`` if the relay is limited to this one."""
        if (membership := await self._stores.join()) is None:
            return None
        hosts = ClusterHosts(self._settings, membership.ip_owners, membership.lease, self._broker, self._events)
        await hosts.join()
        return hosts

    async def _watch_broker(self) -> None:
        """Probe for confirms. Delivery does not wait for this, since only delivering can clear a resource alarm."""
        await self._broker_health.open()
        await self._broker_health.watch()

    async def _start_feedback(self) -> OutgoingFeedback:
        service = FeedbackService(self._settings, self._broker, self._events, utc_now, self._state)
        self._exit_stack.push_async_callback(service.close)
        self._reload_callbacks.append(partial(setattr, service, "settings"))
        await service.start()
        if self._is_first_worker:
            tasks = await self._exit_stack.enter_async_context(BackgroundTasks(self._events))
            tasks.every(PRUNE_INTERVAL_S, service.prune)
        return OutgoingFeedback(service, self._state.rules, may_bounce=self._may_bounce, is_trusted=self._is_trusted)

    def _is_trusted(self, properties: Mapping[str, Any]) -> bool:
        return is_trusted(properties, self._settings)

    def _may_bounce(self, properties: Mapping[str, Any]) -> bool:
        bounces_all_mail = self._settings.deliver.dsn_untrusted and not self._settings.uses_default_dsn_queue
        return bounces_all_mail or is_sender_credible(properties, self._settings)

    def show(self, topic: str) -> Sequence[Mapping[str, Any]]:
        """Return this process's rows for a ``mtaq show`` topic."""
        return self._pipeline.show(topic) if self._pipeline is not None else []

    def reload(self, settings: Settings) -> None:
        """Apply the reloadable settings to new attempts."""
        self._settings = settings
        for callback in self._reload_callbacks:
            callback(settings)

    async def stop(self) -> None:
        """Finish running attempts, requeue the remaining messages, and close all resources."""
        await self._exit_stack.aclose()

    def _on_broadcast(self, body: bytes) -> None:
        if not self._stores.handle_broadcast(body):
            self._state.on_change_notification(body)

    def _build_auto_requeuer(self, pipeline: DeliveryPipeline) -> AutoRequeuer:
        rules = self._state.rules
        release_policy = ReleasePolicy(
            pipeline.options,
            rules=rules,
            delivery_rules=pipeline.delivery_rules,
            counters=self._counters,
            clock=utc_now,
        )
        requeuer = AutoRequeuer(
            release_policy,
            broker=self._broker,
            outbox=self._settings.queues.rabbitmq_outbox,
            run_directory=Path(self._settings.process.run_directory),
            events=self._events,
            clock=utc_now,
        )
        rules.on_change(requeuer.on_rules_changed)
        return requeuer

    def _ehlo_name(self, source: str | None) -> str:
        configured_name = source and self._hostnames.configured_name(source)
        return configured_name or self._settings.reception.smtp_hostname or self._hostnames.resolved_name(source or "")
