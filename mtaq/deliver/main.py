"""Setup and lifecycle of a delivery worker process."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

from mtaq.broker.health import BrokerHealth, connect_with_retry
from mtaq.broker.port import Broker
from mtaq.broker.setup import create_broker, declare_named_queue
from mtaq.cluster.stores import open_stores
from mtaq.config import Settings
from mtaq.config.process import GRACE_S
from mtaq.deliver.contents import ContentLoader
from mtaq.deliver.delays.auto_requeue import AutoRequeuer
from mtaq.deliver.delays.release import ReleasePolicy
from mtaq.deliver.names import DeliveryNames
from mtaq.deliver.routing.hosts import ClusterHosts
from mtaq.deliver.routing.router import NetworkContext
from mtaq.deliver.rules import DeliveryRules
from mtaq.deliver.scheduler.counters import DeliveryCounters
from mtaq.deliver.senders import is_sender_credible, is_trusted
from mtaq.deliver.service import DeliveryResources, DeliveryService
from mtaq.deliver.store_sweep import sweep_store
from mtaq.deliver.stores import open_delivery_stores
from mtaq.deliver.tls.contexts import smtp_client_context
from mtaq.deliver.tls.setup import TlsManager
from mtaq.dns.resolver import create_resolver
from mtaq.feedback.outgoing import OutgoingFeedback
from mtaq.feedback.service import PRUNE_INTERVAL_S, FeedbackService
from mtaq.model.queue_message import BrokerState
from mtaq.model.times import utc_now
from mtaq.net.addresses import is_local_ip, is_private, list_host_ips, local_networks
from mtaq.net.slots import open_slots
from mtaq.state.hostnames import Hostnames
from mtaq.state.refresh_tokens import RefreshTokenStore
from mtaq.state.state import create_state
from mtaq.store.content import open_message_store
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.tasks import BackgroundTasks

#: Timeout for ARC key lookups when the chain was not validated on receipt.
ARC_LOOKUP_TIMEOUT_S = 20.0
#: Maximum delay for batching acks. This is safe because the journal catches redeliveries.
MAX_ACK_DELAY_S = 0.02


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
        self._service: DeliveryService | None = None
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
        state = self._broker.state if self._service is not None else BrokerState.DOWN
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
        service = DeliveryService(settings.deliver, names, resources)
        stack = self._exit_stack
        await tls.start()
        stack.push_async_callback(tls.stop)
        service.start()
        stack.push_async_callback(service.stop, GRACE_S)
        stack.push_async_callback(self._stores.peers.announce_shutdown)
        self._service = service
        self._reload_callbacks += [lambda settings: service.reload(settings.deliver), tls.reload]
        requeuer = self._build_auto_requeuer()
        requeuer.start()
        stack.push_async_callback(requeuer.stop)
        if hosts is not None:
            hosts.on_available = requeuer.request_sweep
        tasks = await stack.enter_async_context(BackgroundTasks(self._events))
        if self._store is not None and settings.storage.storage_policy != "none" and self._is_first_worker:
            tasks.start(sweep_store(self._store, self._broker, settings, self._events))
        tasks.keep_running(self._watch_broker)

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
        return self._service.show(topic) if self._service is not None else []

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

    def _build_auto_requeuer(self) -> AutoRequeuer:
        rules = self._state.rules
        release_policy = ReleasePolicy(
            self._settings.deliver,
            rules=rules,
            # Only used for jitter.
            delivery_rules=DeliveryRules(rules, events=self._events, rng=random.Random(), on_flood=lambda: None),  # noqa: S311
            counters=self._counters,
            clock=utc_now,
        )
        self._reload_callbacks.append(lambda settings: release_policy.reload(settings.deliver))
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
