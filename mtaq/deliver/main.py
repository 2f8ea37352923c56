"""Setup and lifecycle of a delivery worker process."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from mtaq.broker.claims import Claims
from mtaq.broker.health import connected
from mtaq.broker.idempotency import IdempotencyKeys
from mtaq.broker.journal import Journal
from mtaq.broker.port import Broker
from mtaq.broker.setup import SETTLE_S, broker_for, is_embedded
from mtaq.config import Settings
from mtaq.config.process import GRACE_S
from mtaq.deliver.contents import Contents
from mtaq.deliver.freed import FreedMail
from mtaq.deliver.meters import Meters
from mtaq.deliver.names import DeliveryNames
from mtaq.deliver.neighbours import Neighbours
from mtaq.deliver.orders import Orders
from mtaq.deliver.route import Surroundings
from mtaq.deliver.senders import is_senders_own, is_trusted
from mtaq.deliver.service import DeliveryService, Tools
from mtaq.deliver.store_sweep import sweep_store
from mtaq.deliver.sweeping import AutomaticSweeps
from mtaq.deliver.tls_parts import TlsParts
from mtaq.dns.resolver import resolver_for
from mtaq.model.parcel import BrokerState, QueueSpec
from mtaq.model.times import utc_now
from mtaq.net.addresses import host_ips, is_own, is_private, own_addresses
from mtaq.net.slots import slots_for
from mtaq.net.tls import client_context
from mtaq.state.hostnames import Hostnames
from mtaq.state.state import ANNOUNCE_S, state_for
from mtaq.store.content import store_for
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.vocabulary import JOURNAL_LOST, JOURNAL_RESTORED

#: Timeout for ARC key lookups when the chain was not validated on receipt.
CHAIN_TIMEOUT_S = 20.0
#: Maximum delay for batching acks. This is safe because the journal catches redeliveries.
SETTLE_WITHIN_S = 0.02


class Delivery:
    """A delivery worker and the resources it owns."""

    def __init__(self, settings: Settings, events: EventLog, *, number: int, is_first: bool = True) -> None:
        """Prepare worker *number*. The first worker of each supervisor also runs the periodic tasks."""
        self._settings = settings
        self._events = events
        self._broker = broker_for(settings, f"deliver {number}", settle_within_s=SETTLE_WITHIN_S)
        self._state = state_for(settings, self._broker, events, for_delivery=True)
        self._names = Hostnames(self._state)
        folder = Path(settings.process.data_directory) / "journal"
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._journal = Journal(folder, on_state=self._tell_journal)
        self._claims = Claims(folder / "claims")
        exchange = settings.state.cluster_exchange
        announce = partial(self._broker.broadcast, exchange, timeout_s=ANNOUNCE_S) if exchange else None
        self._neighbours = Neighbours(folder, announce)
        self._store = store_for(settings.storage)
        self._keys = IdempotencyKeys(folder.with_name("idempotency"))
        self._slots = slots_for(settings, "out")
        self._meters = Meters(Path(settings.process.run_directory), Path(settings.process.data_directory))
        self._service: DeliveryService | None = None
        self._number = number
        self._is_first = is_first
        self._tls: TlsParts | None = None
        self._sweeps: AutomaticSweeps | None = None
        self._store_sweeping: asyncio.Task[None] | None = None

    @property
    def broker(self) -> Broker:
        """The worker's message broker."""
        return self._broker

    @property
    def broker_state(self) -> BrokerState:
        """The state of the broker connection."""
        return self._broker.state if self._service is not None else BrokerState.DOWN

    async def start(self) -> None:
        """Open the local journal and idempotency key store."""
        await self._journal.start()
        await self._keys.start()

    async def queues_ready(self) -> None:
        """Connect to the broker, load the rules, and start delivering.

        Raises:
            ConfigError: The rule database is unusable.
        """
        await asyncio.gather(connected(self._broker, self._events), self._state.start())
        if self._settings.state.cluster_exchange:
            self._broker.subscribe(self._settings.state.cluster_exchange, self._hear)
        settings, resolver = self._settings, resolver_for(self._settings)
        if settings.reception.smtp_hostname is None:
            await self._names.find([*host_ips(), *settings.deliver.smtp_default_ips], resolver)
        queues = settings.queues
        tls = TlsParts(
            settings,
            resolver=resolver,
            queues=self._broker,
            events=self._events,
            hostname=self._ehlo_name(None),
            number=self._number,
            is_first=self._is_first,
            control=self._state.control,
        )
        tools = Tools(
            broker=self._broker,
            journal=self._journal,
            claims=self._claims,
            contents=Contents(self._store, settings.storage, events=self._events, clock=utc_now),
            keys=self._keys,
            slots=self._slots,
            meters=self._meters,
            control=self._state.control,
            resolver=resolver,
            tls=tls.policies,
            surroundings=Surroundings(
                is_own=partial(is_own, networks=own_addresses()),
                is_private=is_private,
                unverified=client_context(verified=False),
                verified=client_context(verified=True),
            ),
            events=self._events,
            inquire=partial(resolver.inquiry, timeout_s=CHAIN_TIMEOUT_S),
            declare=self._declare if queues.rabbitmq_declare else None,
            may_be_sent=self._neighbours.may_have_sent,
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
            dsn=settings.notice_queue,
            may_tell=self._may_tell,
            is_trusted=lambda properties: is_trusted(properties, self._settings),
            server_id=settings.process.server_id,
            prefetch=queues.rabbitmq_qos,
        )
        service = DeliveryService(settings.deliver, names, tools)
        await tls.start()
        service.start()
        self._service, self._tls = service, tls
        self._sweeps = self._automatic_sweeps()
        self._sweeps.start()
        if self._store is not None and settings.storage.storage_policy != "none" and self._is_first:
            self._store_sweeping = asyncio.create_task(sweep_store(self._store, self._broker, settings, self._events))

    def _may_tell(self, properties: Mapping[str, Any]) -> bool:
        return not self._settings.notices_are_usual or is_senders_own(properties, self._settings)

    def show(self, what: str) -> Sequence[Mapping[str, Any]]:
        """Return this process's rows for a ``mtaq show`` topic."""
        return self._service.show(what) if self._service is not None else []

    def reload(self, settings: Settings) -> None:
        """Apply the reloadable settings to new attempts."""
        self._settings = settings
        if self._service is not None:
            self._service.reload(settings.deliver)
        if self._tls is not None:
            self._tls.reload(settings)

    async def stop(self) -> None:
        """Finish running attempts, requeue the remaining messages, and close all resources."""
        if self._store_sweeping is not None:
            self._store_sweeping.cancel()
        if self._sweeps is not None:
            await self._sweeps.stop()
        if self._service is not None:
            await self._neighbours.leave()
            await self._service.stop(GRACE_S)
        if self._tls is not None:
            await self._tls.stop()
        await self._state.stop()
        await self._broker.close()
        await self._journal.close()
        await self._keys.close()
        if self._store is not None:
            await self._store.close()
        self._claims.close()
        self._slots.close()
        self._meters.close()

    def _hear(self, body: bytes) -> None:
        self._state.notice(body)
        self._neighbours.notice(body)

    def _automatic_sweeps(self) -> AutomaticSweeps:
        control = self._state.control
        freed = FreedMail(
            self._settings.deliver,
            control=control,
            # Only used for jitter.
            orders=Orders(control, events=self._events, rng=random.Random(), on_flood=lambda: None),  # noqa: S311
            meters=self._meters,
            clock=utc_now,
        )
        sweeps = AutomaticSweeps(
            freed,
            broker=self._broker,
            outbox=self._settings.queues.rabbitmq_outbox,
            run_directory=Path(self._settings.process.run_directory),
            events=self._events,
            clock=utc_now,
        )
        control.on_change(sweeps.changed)
        return sweeps

    def _tell_journal(self, state: BrokerState, reason: str) -> None:
        if state is BrokerState.UP:
            self._events.write(JOURNAL_RESTORED)
        else:
            self._events.write(JOURNAL_LOST, reason=reason)

    async def _declare(self, queue: str) -> None:
        """Declare a queue named by a message."""
        created = await self._broker.declare(
            [QueueSpec(name=queue, dead_letter_to=self._settings.queues.rabbitmq_dead)]
        )
        if created and not is_embedded(self._settings):
            await asyncio.sleep(SETTLE_S)

    def _ehlo_name(self, source: str | None) -> str:
        configured = source and self._names.configured_for(source)
        return configured or self._settings.reception.smtp_hostname or self._names.found_for(source or "")
