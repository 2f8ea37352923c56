"""Setup and lifecycle of an inbound SMTP worker process."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mtaq.broker.health import BrokerHealth, connect_with_retry
from mtaq.broker.port import Broker
from mtaq.broker.setup import broker_max_bytes, create_broker
from mtaq.config import ReceiveOptions, Settings
from mtaq.config.logins import AuthBackendConfig
from mtaq.config.process import GRACE_S
from mtaq.feedback.incoming import IncomingFeedback
from mtaq.feedback.service import FeedbackService
from mtaq.feedback.unverified import UnverifiedLinker
from mtaq.hooks.loading import HookRegistry
from mtaq.limits.counters import CountTable, uptime_s
from mtaq.limits.memory import MemoryBudget
from mtaq.limits.slots import open_slots
from mtaq.model.queue_message import BrokerState
from mtaq.model.times import utc_now
from mtaq.net.addresses import list_host_ips
from mtaq.net.certificates import ServerTls, TlsOptions, tls_options
from mtaq.net.listeners import Listener
from mtaq.protocols.dns.resolver import create_resolver
from mtaq.receive.auth.authenticator import Authenticator
from mtaq.receive.auth.build import build_authenticator
from mtaq.receive.clients import WINDOW_S as ABUSE_WINDOW_S
from mtaq.receive.connection_services import ServerResources
from mtaq.receive.domains import DomainCheck
from mtaq.receive.intake import IntakeOptions
from mtaq.receive.policy import PortPolicy, advertised_size
from mtaq.receive.senders import SenderGuard
from mtaq.receive.service import ListeningPort, SmtpServer
from mtaq.receive.spam.filter import SpamFilter, build_spam_filter
from mtaq.receive.spool import SpoolWatcher
from mtaq.receive.spool_intake import SpoolIntake, spool_receive_options
from mtaq.rules.hostnames import Hostnames
from mtaq.rules.state import create_state, subscribe_to_changes
from mtaq.rules.types.sender import has_quotas
from mtaq.runtime.tasks import BackgroundTasks
from mtaq.storage import catalogue
from mtaq.storage.content.store import open_message_store
from mtaq.storage.stores import open_stores
from mtaq.telemetry.event_types import LOGIN_BACK_END_LOST, SPAM_FILTER_LOST
from mtaq.telemetry.events import EventLog

if TYPE_CHECKING:  # imported only if the configuration uses them
    from mtaq.net.http_server import HttpServer
    from mtaq.receive.checks import CheckRunner


def local_authserv_ids(settings: Settings) -> frozenset[str]:
    """Return every authserv-id that this instance may use in Authentication-Results."""
    ports = (settings.reception, *settings.ports.values())
    return frozenset(name for port in ports for name in (port.smtp_hostname, port.smtp_authserv_id) if name)


class ReceiveWorker:
    """An inbound SMTP worker and the resources it owns."""

    def __init__(
        self, settings: Settings, listeners: Sequence[Listener], events: EventLog, *, number: int, secret: bytes
    ) -> None:
        """Set up the inbound worker with the given worker number.

        All workers share *secret*, from which the SCRAM salts of unknown users are derived. If the salts differed
        between workers, a client could tell that a user does not exist.
        """
        self._settings = settings
        http_port = settings.feedback.unsubscribe_port and settings.feedback.unsubscribe_port.port
        self._listeners = [listener for listener in listeners if listener.port != http_port]
        self._http_listeners = [listener for listener in listeners if listener.port == http_port]
        self._events = events
        self._secret = secret
        self._broker = create_broker(settings, f"receive {number}")
        self._broker_health = BrokerHealth(self._broker)
        self._state = create_state(settings, self._broker, events, for_delivery=False)
        self._hostnames = Hostnames(self._state)
        self._resolver = create_resolver(settings)
        self._slots = open_slots(settings, "in")
        run_directory = Path(settings.process.run_directory)
        self._rates = CountTable(run_directory / catalogue.CLIENT_RATES, window_s=60)
        self._abuse_counts = CountTable(run_directory / catalogue.ABUSE_COUNTS, window_s=ABUSE_WINDOW_S)
        self._stores = open_stores(settings, events)
        self._login_failures = self._stores.open_login_failures("smtp", window_s=ABUSE_WINDOW_S)
        self._quotas = self._stores.open_quotas(
            self._broker,
            has_quotas=lambda: has_quotas(self._state.rules.tables.get("sender_permissions", {}).values()),
        )
        uses_store = settings.storage.storage_policy in ("in", "all")
        self._store = open_message_store(settings.storage) if uses_store else None
        self._feedback = FeedbackService(settings, self._broker, events, utc_now, self._state)
        self._http_server = self._build_http_server() if self._http_listeners else None
        self._hooks: HookRegistry | None = None
        self._check_runner: CheckRunner | None = None
        self._spam_filters: dict[tuple[str, int] | str, SpamFilter] = {}
        self._tls_by_options: dict[TlsOptions, ServerTls] = {}
        self._authenticators: dict[tuple[AuthBackendConfig, ...], Authenticator] = {}
        self._service: SmtpServer | None = None
        self._ports: list[ListeningPort] = []
        self._spool_intake: SpoolIntake | None = None
        self._spool_watcher: SpoolWatcher | None = None
        self._tasks = BackgroundTasks(events)

    @property
    def broker(self) -> Broker:
        """The worker's message broker."""
        return self._broker

    @property
    def broker_state(self) -> BrokerState:
        """The state of the broker connection."""
        return self._broker_health.state

    def describe_obstacle(self) -> str:
        """Return an empty string, since only the broker can keep the SMTP server from accepting any mail."""
        return ""

    async def start(self) -> None:
        """Load certificates, hooks and authentication backends. The ports open once the queues are ready."""
        settings, queues = self._settings, self._settings.queues
        self._hooks = HookRegistry(events=self._events)
        feedback_address = settings.feedback.feedback_address
        service = SmtpServer(
            IntakeOptions(
                inbox=queues.rabbitmq_inbox,
                local=queues.rabbitmq_local,
                reports=queues.rabbitmq_reports,
                refused=queues.rabbitmq_refused,
                has_feedback_queue=queues.rabbitmq_feedback is not None,
                server_id=settings.process.server_id,
                broker_max_bytes=broker_max_bytes(settings),
                store_threshold=self._get_store_threshold(settings),
                store_total_threshold=settings.storage.inbound_total_threshold,
                trace_share=round(settings.log.traces_percent * 2.56) if settings.log.traces_endpoint else 0,
            ),
            ServerResources(
                broker=self._broker,
                broker_watch=self._broker_health,
                slots=self._slots,
                state=self._state,
                rates=self._rates,
                abuse_counts=self._abuse_counts,
                login_failures=self._login_failures,
                domains=DomainCheck(self._resolver),
                store=self._store,
                senders=SenderGuard(self._state.rules, self._quotas),
                feedback=IncomingFeedback(self._feedback, feedback_address) if feedback_address else None,
                linker=UnverifiedLinker(settings, self._events) if settings.log.history_size else None,
                memory=MemoryBudget(settings.listen.smtp_memory // settings.process.smtp_threads),
                events=self._events,
                clock=utc_now,
                now=uptime_s,
            ),
            slot_wait_s=settings.listen.smtp_connections_wait,
        )
        if settings.reception.smtp_hostname is None:
            self._tasks.start(self._hostnames.resolve(list_host_ips(), self._resolver))
        self._ports = [self._build_port(listener, settings) for listener in self._listeners]
        self._service = service
        self._watch_spool(service, settings)

    async def queues_ready(self) -> None:
        """Connect to the broker, load the rules, and start accepting mail.

        Raises:
            ConfigError: The rule database is unusable.
            OSError: Another program has taken one of the ports.
        """
        await asyncio.gather(connect_with_retry(self._broker, self._events), self._state.start())
        subscribe_to_changes(self._settings, self._broker, self._state)
        await self._feedback.start()
        self._stores.start()
        await self._broker_health.open()
        self._tasks.keep_running(self._broker_health.watch)
        assert self._service is not None
        for listener in self._listeners:
            listener.listen()
        self._service.start(self._ports)
        if self._http_server is not None:
            for listener in self._http_listeners:
                await self._http_server.start(listener)

    def show(self, topic: str) -> Sequence[Mapping[str, Any]]:
        """Return this process's rows for a ``mtaq show`` topic."""
        return self._service.show(topic) if self._service is not None else []

    def reload(self, settings: Settings) -> None:
        """Apply the reloadable settings to new connections.

        Raises:
            ConfigError: A certificate or hook cannot be loaded; nothing was changed.
        """
        assert self._service is not None
        ports = self._ports = [self._build_port(listener, settings) for listener in self._listeners]
        if self._spool_intake is not None:
            self._spool_intake.policy = self._build_spool_policy(settings)
        self._settings = settings
        self._service.configure({port.number: port.policy for port in ports}, {p.number: p.tls for p in ports if p.tls})

    async def stop(self) -> None:
        """Finish running transactions and close all resources."""
        await self._tasks.stop()
        services = [service for service in (self._spool_watcher, self._service) if service is not None]
        http_stop = [] if self._http_server is None else [self._http_server.stop()]
        await asyncio.gather(*http_stop, *(service.stop(GRACE_S) for service in services))
        await self._feedback.close()
        if self._hooks is not None:
            await self._hooks.close()
        for authenticator in self._authenticators.values():
            await authenticator.close()
        await self._stores.close()
        await self._state.stop()
        await self._broker.close()
        if self._store is not None:
            await self._store.close()
        for table in (self._slots, self._rates, self._abuse_counts):
            table.close()

    def _build_http_server(self) -> HttpServer:
        from mtaq.feedback.unsubscribe import UnsubscribeEndpoint
        from mtaq.net.http_server import HttpServer

        return HttpServer(UnsubscribeEndpoint(self._feedback, self._rates).handle)

    def _build_port(self, listener: Listener, settings: Settings) -> ListeningPort:
        options = settings.receive(listener.port)
        tls = self._get_server_tls(tls_options(options))
        policy = self._build_policy(
            options, settings, port=listener.port, starttls=tls is not None and not listener.implicit_tls
        )
        return ListeningPort(
            sock=listener.sock, number=listener.port, policy=policy, tls=tls, implicit_tls=listener.implicit_tls
        )

    def _get_store_threshold(self, settings: Settings) -> float:
        """Return the size above which content goes to the message store.

        The threshold is low enough that smaller content fits the broker's size limit in any encoding.
        """
        if self._store is None:
            return math.inf
        return advertised_size(2 * settings.storage.storage_threshold, broker_max_bytes(settings)) // 2

    def _build_policy(self, options: ReceiveOptions, settings: Settings, *, port: int, starttls: bool) -> PortPolicy:
        hooks = self._hooks
        assert hooks is not None
        return PortPolicy(
            options,
            port=port,
            hostnames=self._hostnames,
            broker_max_bytes=broker_max_bytes(self._settings) if self._store is None else None,
            starttls=starttls,
            authenticator=self._get_authenticator(options.smtp_auth),
            hook=hooks.hook(options.smtp_hook, timeout_s=options.smtp_hook_timeout),
            pipeline=hooks.pipeline(options.smtp_pipeline, timeout_s=options.smtp_hook_timeout),
            checks=self._get_check_runner() if options.smtp_check else None,
            spam=self._get_spam_filter(options) if "spam" in options.smtp_check else None,
            local_authserv_ids=local_authserv_ids(settings),
            scram_secret=self._secret,
        )

    def _watch_spool(self, service: SmtpServer, settings: Settings) -> None:
        """Start watching the spool directory, if configured. Files wait while the broker is unavailable."""
        directory = settings.spool.spool_directory
        if directory is None:
            return
        self._spool_intake = SpoolIntake(service.services.intake, self._build_spool_policy(settings))
        self._spool_watcher = SpoolWatcher(
            settings.spool,
            directory,
            accept=self._spool_intake.accept,
            is_ready=lambda: self._broker_health.state is BrokerState.UP,
            max_bytes=settings.reception.smtp_maxsize,
            strict=settings.reception.smtp_validate_address == "strict",
            events=self._events,
            clock=utc_now,
        )
        self._spool_watcher.start()

    def _build_spool_policy(self, settings: Settings) -> PortPolicy:
        options = spool_receive_options(settings.reception, settings.spool)
        return self._build_policy(options, settings, port=0, starttls=False)

    def _get_server_tls(self, options: TlsOptions | None) -> ServerTls | None:
        """Return the TLS setup for *options*, cached across ports and reloads."""
        if options is not None and options not in self._tls_by_options:
            self._tls_by_options[options] = ServerTls(options, events=self._events)
        return None if options is None else self._tls_by_options[options]

    def _get_check_runner(self) -> CheckRunner:
        """Return the check runner; all ports share its limit on threads."""
        from mtaq.receive.checks import CheckRunner

        if self._check_runner is None:
            self._check_runner = CheckRunner(self._resolver, events=self._events)
        return self._check_runner

    def _get_spam_filter(self, options: ReceiveOptions) -> SpamFilter:
        """Return the spam filter client; ports with the same filter share its concurrency limit."""
        address = options.rspamd_address or (options.spamassassin_host, options.spamassassin_port)
        if address not in self._spam_filters:
            self._spam_filters[address] = build_spam_filter(
                options, lambda engine, reason: self._events.write(SPAM_FILTER_LOST, engine=engine, reason=reason)
            )
        return self._spam_filters[address]

    def _get_authenticator(self, backend_configs: tuple[AuthBackendConfig, ...]) -> Authenticator | None:
        """Return the authenticator; ports with the same backends share its cache."""
        if backend_configs and backend_configs not in self._authenticators:
            self._authenticators[backend_configs] = build_authenticator(
                backend_configs,
                clock=time.monotonic,
                on_unavailable=lambda backend_name, reason: self._events.write(
                    LOGIN_BACK_END_LOST, form=backend_name, reason=reason
                ),
                scram_secret=self._secret,
            )
        return self._authenticators[backend_configs] if backend_configs else None
