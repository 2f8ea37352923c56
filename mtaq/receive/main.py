"""Setup and lifecycle of an inbound SMTP worker process."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from mtaq.broker.health import BrokerWatch, connected
from mtaq.broker.port import Broker
from mtaq.broker.setup import broker_for, broker_max_bytes
from mtaq.config import ReceiveOptions, Settings
from mtaq.config.logins import Login
from mtaq.config.process import GRACE_S
from mtaq.dns.resolver import resolver_for
from mtaq.hooks.loading import Hooks
from mtaq.limits.memory import MemoryBudget
from mtaq.model.parcel import BrokerState
from mtaq.model.times import utc_now
from mtaq.net.addresses import host_ips
from mtaq.net.certificates import ServerTls, TlsOptions, tls_options
from mtaq.net.counters import CountTable, uptime_s
from mtaq.net.listeners import Listener
from mtaq.net.slots import slots_for
from mtaq.receive.checks import Checks
from mtaq.receive.clients import WINDOW_S as MISDEEDS_S
from mtaq.receive.domains import DomainCheck
from mtaq.receive.intake import IntakeOptions
from mtaq.receive.policy import PortPolicy, announced_size
from mtaq.receive.service import Facilities, Port, ReceptionService
from mtaq.receive.spool import Spool
from mtaq.receive.spool_intake import SpoolIntake, spool_receive_options
from mtaq.smtpauth.authenticator import Authenticator
from mtaq.smtpauth.build import authenticator_for
from mtaq.spam.filter import SpamFilter, spam_filter_for
from mtaq.state.hostnames import Hostnames
from mtaq.state.state import hear_of_changes, state_for
from mtaq.store.content import store_for
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.vocabulary import LOGIN_BACK_END_LOST, SPAM_FILTER_LOST


def own_names(settings: Settings) -> frozenset[str]:
    """Return every authserv-id that this instance may use in Authentication-Results."""
    ports = (settings.reception, *settings.ports.values())
    return frozenset(name for port in ports for name in (port.smtp_hostname, port.smtp_authserv_id) if name)


class Reception:
    """An inbound SMTP worker and the resources it owns."""

    def __init__(
        self, settings: Settings, listeners: Sequence[Listener], events: EventLog, *, number: int, secret: bytes
    ) -> None:
        """Set up worker *number*. All workers share *secret*, which hides whether a SCRAM user exists."""
        self._settings = settings
        self._listeners = listeners
        self._events = events
        self._secret = secret
        self._broker = broker_for(settings, f"receive {number}")
        self._broker_watch = BrokerWatch(self._broker)
        self._state = state_for(settings, self._broker, events, for_delivery=False)
        self._names = Hostnames(self._state)
        self._resolver = resolver_for(settings)
        self._slots = slots_for(settings, "in")
        folder = Path(settings.process.run_directory)
        self._rates = CountTable(folder / "rates", window_s=60)
        self._misdeeds = CountTable(folder / "misdeeds", window_s=MISDEEDS_S)
        takes_content = settings.storage.storage_policy in ("in", "all")
        self._store = store_for(settings.storage) if takes_content else None
        self._hooks: Hooks | None = None
        self._checks: Checks | None = None
        self._spam_filters: dict[tuple[str, int] | str, SpamFilter] = {}
        self._tls: dict[TlsOptions, ServerTls] = {}
        self._logins: dict[tuple[Login, ...], Authenticator] = {}
        self._service: ReceptionService | None = None
        self._ports: list[Port] = []
        self._spool_intake: SpoolIntake | None = None
        self._spool: Spool | None = None
        self._naming: asyncio.Task[None] | None = None
        self._watching: asyncio.Task[None] | None = None

    @property
    def broker(self) -> Broker:
        """The worker's message broker."""
        return self._broker

    @property
    def broker_state(self) -> BrokerState:
        """The state of the broker connection."""
        return self._broker_watch.state

    async def start(self) -> None:
        """Load certificates, hooks and authentication backends. The ports open once the queues are ready."""
        settings, queues = self._settings, self._settings.queues
        self._hooks = Hooks(events=self._events)
        self._checks = Checks(self._resolver, events=self._events)
        service = ReceptionService(
            IntakeOptions(
                inbox=queues.rabbitmq_inbox,
                local=queues.rabbitmq_local,
                reports=queues.rabbitmq_reports,
                refused=queues.rabbitmq_refused,
                server_id=settings.process.server_id,
                broker_max_bytes=broker_max_bytes(settings),
                store_above=self._store_above(settings),
                traced=round(settings.log.traces_percent * 2.56) if settings.log.traces_endpoint else 0,
            ),
            Facilities(
                broker=self._broker,
                watch=self._broker_watch,
                slots=self._slots,
                state=self._state,
                rates=self._rates,
                counts=self._misdeeds,
                domains=DomainCheck(self._resolver),
                store=self._store,
                memory=MemoryBudget(settings.listen.smtp_memory // settings.process.smtp_threads),
                events=self._events,
                clock=utc_now,
                now=uptime_s,
            ),
            slot_wait_s=settings.listen.smtp_connections_wait,
        )
        if settings.reception.smtp_hostname is None:
            self._naming = asyncio.create_task(self._names.find(host_ips(), self._resolver))
        self._ports = [self._port(listener, settings) for listener in self._listeners]
        self._service = service
        self._watch_spool(service, settings)

    async def queues_ready(self) -> None:
        """Connect to the broker, load the rules, and start accepting mail.

        Raises:
            ConfigError: The rule database is unusable.
            OSError: Another program has taken one of the ports.
        """
        await asyncio.gather(connected(self._broker, self._events), self._state.start())
        hear_of_changes(self._settings, self._broker, self._state)
        await self._broker_watch.open()
        self._watching = asyncio.create_task(self._broker_watch.watch())
        assert self._service is not None
        for listener in self._listeners:
            listener.listen()
        self._service.start(self._ports)

    def show(self, what: str) -> Sequence[Mapping[str, Any]]:
        """Return this process's rows for a ``mtaq show`` topic."""
        return self._service.show(what) if self._service is not None else []

    def reload(self, settings: Settings) -> None:
        """Apply the reloadable settings to new connections.

        Raises:
            ConfigError: A certificate or hook cannot be loaded; nothing was changed.
        """
        assert self._service is not None
        ports = self._ports = [self._port(listener, settings) for listener in self._listeners]
        if self._spool_intake is not None:
            self._spool_intake.policy = self._spool_policy(settings)
        self._settings = settings
        self._service.configure({port.number: port.policy for port in ports}, {p.number: p.tls for p in ports if p.tls})

    async def stop(self) -> None:
        """Finish running transactions and close all resources."""
        for task in (self._naming, self._watching):
            if task is not None:
                task.cancel()
        parts = [part for part in (self._spool, self._service) if part is not None]
        await asyncio.gather(*(part.stop(GRACE_S) for part in parts))
        if self._hooks is not None:
            await self._hooks.close()
        for authenticator in self._logins.values():
            await authenticator.close()
        await self._state.stop()
        await self._broker.close()
        if self._store is not None:
            await self._store.close()
        for table in (self._slots, self._rates, self._misdeeds):
            table.close()

    def _port(self, listener: Listener, settings: Settings) -> Port:
        options = settings.receive(listener.port)
        tls = self._server_tls(tls_options(options))
        policy = self._policy(
            options, settings, port=listener.port, starttls=tls is not None and not listener.implicit_tls
        )
        return Port(
            sock=listener.sock, number=listener.port, policy=policy, tls=tls, implicit_tls=listener.implicit_tls
        )

    def _store_above(self, settings: Settings) -> float:
        """Return the size above which content is stored; smaller content fits the broker in any encoding."""
        if self._store is None:
            return math.inf
        return announced_size(2 * settings.storage.storage_threshold, broker_max_bytes(settings)) // 2

    def _policy(self, options: ReceiveOptions, settings: Settings, *, port: int, starttls: bool) -> PortPolicy:
        hooks = self._hooks
        assert hooks is not None
        return PortPolicy(
            options,
            port=port,
            hostnames=self._names,
            broker_max_bytes=broker_max_bytes(self._settings) if self._store is None else None,
            starttls=starttls,
            logins=self._authenticator(options.smtp_auth),
            hook=hooks.hook(options.smtp_hook, timeout_s=options.smtp_hook_timeout),
            pipeline=hooks.pipeline(options.smtp_pipeline, timeout_s=options.smtp_hook_timeout),
            checks=self._checks,
            spam=self._spam_filter(options) if "spam" in options.smtp_check else None,
            own_names=own_names(settings),
            scram_secret=self._secret,
        )

    def _watch_spool(self, service: ReceptionService, settings: Settings) -> None:
        """Start watching the spool directory, if configured. Files wait while the broker is unavailable."""
        directory = settings.spool.spool_directory
        if directory is None:
            return
        self._spool_intake = SpoolIntake(service.intake, self._spool_policy(settings))
        self._spool = Spool(
            settings.spool,
            directory,
            take=self._spool_intake.take,
            is_ready=lambda: self._broker_watch.state is BrokerState.UP,
            max_bytes=settings.reception.smtp_maxsize,
            strict=settings.reception.smtp_validate_address == "strict",
            events=self._events,
            clock=utc_now,
        )
        self._spool.start()

    def _spool_policy(self, settings: Settings) -> PortPolicy:
        options = spool_receive_options(settings.reception, settings.spool)
        return self._policy(options, settings, port=0, starttls=False)

    def _server_tls(self, options: TlsOptions | None) -> ServerTls | None:
        """Return the TLS setup for *options*, cached across ports and reloads."""
        if options is not None and options not in self._tls:
            self._tls[options] = ServerTls(options, events=self._events)
        return None if options is None else self._tls[options]

    def _spam_filter(self, options: ReceiveOptions) -> SpamFilter:
        """Return the spam filter client; ports with the same filter share its concurrency limit."""
        address = options.rspamd_address or (options.spamassassin_host, options.spamassassin_port)
        if address not in self._spam_filters:
            self._spam_filters[address] = spam_filter_for(
                options, lambda engine, reason: self._events.write(SPAM_FILTER_LOST, engine=engine, reason=reason)
            )
        return self._spam_filters[address]

    def _authenticator(self, logins: tuple[Login, ...]) -> Authenticator | None:
        """Return the authenticator; ports with the same backends share its cache."""
        if logins and logins not in self._logins:
            self._logins[logins] = authenticator_for(
                logins,
                clock=time.monotonic,
                on_unavailable=lambda form, reason: self._events.write(LOGIN_BACK_END_LOST, form=form, reason=reason),
                scram_secret=self._secret,
            )
        return self._logins[logins] if logins else None
