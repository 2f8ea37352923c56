"""The facade that pages and API routes call. Its methods delegate to the module for each topic."""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

from mtaq.config import Settings
from mtaq.console.auth.viewer import viewer
from mtaq.console.health.alerts import HealthMonitor
from mtaq.console.health.dashboard import build_dashboard
from mtaq.console.health.expiry import ResourceMonitor
from mtaq.console.health.identity import IdentityStatus
from mtaq.console.health.monitoring import collect_metrics
from mtaq.console.health.status_bar import build_page_frame
from mtaq.console.live import LiveStreams, format_sse
from mtaq.console.mail.actions import MailActions
from mtaq.console.mail.cancel import cancel_selected
from mtaq.console.mail.content import read_content
from mtaq.console.mail.departures import DepartureWatcher
from mtaq.console.mail.headers import find_headers
from mtaq.console.mail.history_reader import HistoryReader
from mtaq.console.mail.queries import MessageQueries
from mtaq.console.mail.selection import MessageSelection
from mtaq.console.mail.traces import find_transcript
from mtaq.console.pace import Pace
from mtaq.console.pages.forms import format_command, format_error, parse_arguments
from mtaq.console.problems import FieldError
from mtaq.console.queues.actions import flush, requeue
from mtaq.console.queues.held import release
from mtaq.console.queues.monitor import QueueMonitor
from mtaq.console.queues.overview import DeadLetterSample, build_queue_list, group_dead_letters
from mtaq.console.queues.preview import read_queue
from mtaq.console.queues.purge import purge
from mtaq.console.rules.audit_log import AuditLog
from mtaq.console.rules.editing import SECRET_FIELDS, RuleService, build_rule
from mtaq.console.rules.effects import describe_affected_mail, describe_effects
from mtaq.console.rules.imports import Uploads
from mtaq.console.rules.nouns import get_rule_noun
from mtaq.console.rules.suppressions import SuppressionService
from mtaq.console.schemas.clients import ClientList
from mtaq.console.schemas.common import Chip
from mtaq.console.schemas.mail import CancelEffect, MessageHeaders, MessageList, TraceDetails, Transcript
from mtaq.console.schemas.rules import Effect, PurgeEffect, ReportTable, RuleList, RuleRow, SettingList
from mtaq.console.schemas.traffic import (
    Dashboard,
    Frame,
    QueueList,
    QueueMessages,
    ReplyGroup,
    SiteDetails,
    SiteList,
)
from mtaq.console.settings import list_settings, read_settings_in_force
from mtaq.console.snapshot import ConsoleState
from mtaq.console.stats import timeline
from mtaq.console.stats.backfill import Backfill
from mtaq.console.stats.clients import list_clients
from mtaq.console.stats.cluster import ClusterStats
from mtaq.console.stats.limits import LIMIT_RULE_TYPES, get_limit_usage, get_warm_up_usage
from mtaq.console.stats.rates import Span
from mtaq.console.stats.reports import REPORTS
from mtaq.console.stats.ring_storage import ChartStore
from mtaq.console.stats.site_order import SiteOrder
from mtaq.console.stats.sites import build_site_details, list_replies, list_sites
from mtaq.console.stats.traffic import TrafficStats
from mtaq.console.submit import submit
from mtaq.deliver.contents import ContentLoader
from mtaq.model.errors import BrokerError
from mtaq.model.times import utc_now
from mtaq.rules.database import StateUnavailable, Versions
from mtaq.rules.rule import Rule, get_rule_arguments
from mtaq.rules.rule_set import build_live_rules
from mtaq.rules.types import RULE_TYPES
from mtaq.rules.types.dkim import DkimKey
from mtaq.rules.types.route import default_route
from mtaq.rules.types.token import ApiToken, hash_token, new_token
from mtaq.runtime.ipc.frames import FrameServer
from mtaq.runtime.tasks import BackgroundTasks
from mtaq.storage import catalogue
from mtaq.storage.limit_shares.usage import LimitUsage
from mtaq.storage.postgresql.database import DatabaseUnavailable
from mtaq.storage.stores import open_stores
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.metrics import ComputedGauge

MIN_RELOAD_INTERVAL_S = 0.05
REFRESH_INTERVAL_S = 2.0
#: How often to look for DKIM and PTR records that are due for a check.
DNS_POLL_INTERVAL_S = 1.0
COMPLAINT_INTERVAL_S = 120.0
#: How long the summary of dead letters is cached.
DEAD_LETTER_CACHE_S = 30.0
QUERY_TIMEOUT_S = 10.0
BROADCAST_TIMEOUT_S = 1.0
#: The rule types that are kept in memory and reloaded when they change.
_CACHED_RULE_TYPES = (
    "sources",
    "pools",
    "routes",
    "blocks",
    "tokens",
    "sender_permissions",
    "dkim_keys",
    *timeline.TIMELINE_RULE_TYPES,
)


class Console:
    """The data and operations behind the console pages and the API.

    Attributes:
        settings_now: The configuration.
        stores: Those opened before ``start`` run until ``stop``.
        changes: The audit log.
        identity: The status of DKIM keys, certificates and source IPs.
        message_queries: Search and export of the message index.
        mail: Retry, resend and suppress actions for messages.
        suppressed: The suppression list.
        pace: Runs the polls that slow down while the console is idle.
        uploads: Uploaded suppression files awaiting confirmation.
    """

    def __init__(self, settings: Settings, events: EventLog) -> None:
        data_directory = Path(settings.process.data_directory)
        self.settings_now = settings
        self.stores = open_stores(settings, events)
        self.pace = Pace(events)
        self._index_path = data_directory / catalogue.CONSOLE_INDEX
        self._live_streams = LiveStreams(events)
        history = HistoryReader(
            data_directory / catalogue.HISTORY,
            self._index_path,
            size_bytes=settings.log.history_size,
            age=timedelta(seconds=settings.log.history_age),
            on_events=self._live_streams.publish_events,
            outbox=settings.queues.rabbitmq_outbox,
            exchange=self.stores.open_history_exchange(events, is_console=True),
        )
        queues = QueueMonitor(settings, self.pace)
        self._state = ConsoleState(settings, TrafficStats(), queues, history, ResourceMonitor(settings), self.stores)
        self._chart_store = ChartStore(self._state.traffic, data_directory / catalogue.CONSOLE_CHARTS)
        self._cluster_stats = ClusterStats(self._state.queues.broker, settings, self._on_frame)
        self._frame_server = FrameServer(Path(settings.process.run_directory), self._cluster_stats.add_local_frame)
        self._rules = RuleService(
            settings.database_address,
            on_change=self.refresh_rules,
            recipient_delimiter=settings.reception.smtp_recipient_delimiter,
        )
        self.change_rules = self._rules.change
        self.evaluate_rules = self._rules.test
        self._rule_versions: Versions | None = None
        self._cached_rules: dict[str, Sequence[Rule]] = {}
        self._reload_lock, self._reload_started_at = asyncio.Lock(), 0.0
        self.changes = AuditLog(settings.database_address)
        self.message_queries = MessageQueries(settings, self._index_path, history)
        self.suppressed = SuppressionService(settings.database_address)
        self.mail = MailActions(self._state, self.message_queries, self.suppressed, self.changes.record)
        self.uploads = Uploads()
        self.identity = IdentityStatus(self._state, settings, self.keys)
        self._health = HealthMonitor(self._state, events)
        self._backfill = Backfill(
            self._state.traffic, history.replies, data_directory / catalogue.HISTORY, history.exchange
        )
        self._dead_letter_cache: tuple[float, DeadLetterSample] = (-DEAD_LETTER_CACHE_S, DeadLetterSample())
        self._tasks = BackgroundTasks(events)

    async def start(self) -> None:
        """Start collecting statistics, and connect to the broker so that early requests do not report it as down.

        Raises:
            OSError: Another console is already running for this instance.
        """
        self._chart_store.restore()
        await self._frame_server.start()
        self._state.history.start()
        self.stores.start()
        self.pace.every(REFRESH_INTERVAL_S, self._refresh)
        self.pace.every(DNS_POLL_INTERVAL_S, self.identity.refresh)
        if self.settings_now.feedback.feedback_address:
            self.pace.every(COMPLAINT_INTERVAL_S, lambda: self.report("feedback"), delay_s=5, ignore=(TimeoutError,))
        DepartureWatcher(self._state, self.message_queries).start(self.pace)
        for job in self._state.queues.run, self._live_streams.run, self._chart_store.run:
            self._tasks.keep_running(job)
        self._tasks.keep_running(lambda: self._health.run(self.pace))
        self._tasks.start(self._backfill.run())  # a restart would count the replies again
        if self.settings_now.state.cluster_exchange is not None:
            self._tasks.start(self._cluster_stats.run())
        await self._state.queues.wait_for_first_attempt()

    def _on_frame(self, frame: dict[str, Any]) -> None:
        self._state.traffic.add_frame(frame)
        self._backfill.add_frame(frame)
        if frame.get("counts"):
            self.pace.wake()

    async def stop(self) -> None:
        """Stop the background tasks and save the statistics."""
        self._frame_server.close()
        await self.pace.stop()
        await self._tasks.stop()
        await self.stores.close()
        await asyncio.to_thread(self._chart_store.save)
        await asyncio.to_thread(self._state.history.close)

    async def _refresh(self) -> None:
        """Refresh the rules and evaluate alerts."""
        await self.refresh_rules()
        await asyncio.to_thread(self._state.resources.sample, time.time())
        self._health.reassess(time.time())

    async def refresh_rules(self) -> None:
        """Pick up all rule changes made before this call, if the database is available.

        Concurrent callers share one query, and queries are spaced, because any client can cause one with a bad token.
        """
        requested_at = time.monotonic()
        async with self._reload_lock:
            if self._reload_started_at <= requested_at:
                await asyncio.sleep(self._reload_started_at + MIN_RELOAD_INTERVAL_S - time.monotonic())
                self._reload_started_at = time.monotonic()
                with contextlib.suppress(StateUnavailable, TimeoutError):
                    await self._reload_rules()

    async def _reload_rules(self) -> None:
        """Reload the cached rule types that have changed."""
        self._rule_versions, changed_rules = await self._rules.read_changed(_CACHED_RULE_TYPES, self._rule_versions)
        self._cached_rules |= changed_rules
        now = utc_now()
        self._state.rules = {
            type_name: [rule for rule in rules if not rule.is_expired(now)]
            for type_name, rules in self._cached_rules.items()
        }
        self._state.traffic.timeline.add_rule_changes(self._state.rules, now.timestamp())

    def tokens(self) -> dict[str, ApiToken]:
        """Return the unexpired API tokens by digest, as of the last ``refresh_rules``."""
        now = utc_now()
        rules = self._state.rules.get("tokens", ())
        return {token.sha256: token for token in rules if isinstance(token, ApiToken) and not token.is_expired(now)}

    def collect_metrics(self) -> list[ComputedGauge]:
        """Return the Prometheus metrics that the console computes itself."""
        return list(collect_metrics(self._state, self._health, int(time.time())))

    def is_ready(self, now: int) -> bool:
        """Return whether mail workers are reporting and all of them can handle mail."""
        workers = self._state.workers(now)
        return bool(workers) and all(process.broker == "up" for process in workers)

    def live(self) -> AsyncIterator[bytes]:
        """Yield the dashboard once a second, as server-sent events."""

        async def render() -> bytes:
            return format_sse((await self.dashboard()).model_dump_json())

        return self._live_streams.subscribe("now", render)

    def tail(self, query: str = "") -> AsyncIterator[bytes]:
        """Yield matching events once a second, as server-sent events. Errors are raised on the first iteration."""
        return self._live_streams.tail(query, viewer.get().domains)

    async def frame(self) -> Frame:
        """Return the status and user information shown on every page."""
        return build_page_frame(self._state, self._health.alerts(), viewer.get(), int(time.time()))

    async def dashboard(self, span: Span = "hour") -> Dashboard:
        """Return the dashboard, with message rates for the last hour or day."""
        return build_dashboard(self._state, self._health.alerts(), int(time.time()), span)

    async def sites(self, cursor: str | None = None, find: str = "", order: SiteOrder = "queued") -> SiteList:
        """Return a page of the sites that match the search text."""
        return list_sites(self._state, int(time.time()), cursor, find, order)

    async def site(self, site: str, span: Span = "hour") -> SiteDetails | None:
        """Return a site's details and its rates for the last hour or day, or ``None`` if it has had no mail."""
        now, limits, warm_ups = int(time.time()), [], {}
        pauses: Sequence[RuleRow] = ()
        with contextlib.suppress(StateUnavailable, DatabaseUnavailable, TimeoutError):
            pauses = await self._rules.list_site_pauses(site)
            rules = build_live_rules(await self._rules.read(*LIMIT_RULE_TYPES), utc_now)
            source_ips = sorted(self._state.traffic.counts_by_source(site))
            default_connections = self.settings_now.deliver.delivery_connections_per_site
            usage = await self.stores.read_limit_usage(self._state.gauges() or LimitUsage())
            backlog = self._state.history.digest.sites.get(site)
            is_held = backlog is not None and "throttle" in backlog.causes
            limits = get_limit_usage(rules, usage, site, source_ips, default_connections, is_held=is_held)
            warm_ups = get_warm_up_usage(rules, usage, site, source_ips)
        return build_site_details(self._state, site, limits, warm_ups, now, span, pauses)

    async def replies(self, site: str) -> list[ReplyGroup]:
        """Return the site's SMTP replies in the last hour, most frequent first."""
        return list_replies(self._state, site)

    async def queues(self) -> QueueList:
        """Return queue depths, the retry schedule and dead-letter reasons."""
        read_at, sample = self._dead_letter_cache
        if time.monotonic() - read_at >= DEAD_LETTER_CACHE_S:
            with contextlib.suppress(BrokerError, TimeoutError):
                async with asyncio.timeout(QUERY_TIMEOUT_S):
                    sample = await group_dead_letters(self._state)
            self._dead_letter_cache = time.monotonic(), sample
        return build_queue_list(self._state, sample, int(time.time()))

    async def queue(
        self, name: str, *, delayed: bool = False, held: bool = False, limit: int = 10
    ) -> QueueMessages | None:
        """Preview the first messages in a queue. Content requires the ``operate`` scope; see ``read_queue``."""
        include_content = "operate" in viewer.get().scopes
        return await read_queue(
            self._state, name, delayed=delayed, held=held, limit=limit, include_content=include_content
        )

    async def messages(self, query: str = "", *, outcome: str = "all", cursor: str | None = None) -> MessageList:
        """Search the message history.

        Raises:
            QueryError: The query is invalid.
        """
        return await self.message_queries.search(query, outcome=outcome, cursor=cursor)

    async def message(self, id: str) -> TraceDetails | None:
        """Return the trace of message *id*, or ``None`` if it is not found."""
        result = await self.message_queries.trace(id)
        return None if result is None else result[0]

    async def transcript(self, id: str, attempt: int) -> Transcript | None:
        """Return the SMTP transcript of an attempt, or ``None`` if there is no such attempt."""
        result = await self.message_queries.trace(id)
        return None if result is None else find_transcript(id, attempt, result[1])

    async def message_headers(self, id: str) -> MessageHeaders:
        """Return the headers of a queued message; see ``find_headers``."""
        return await find_headers(self._state, self.message_queries, id)

    async def message_content(self, loader: ContentLoader, id: str) -> bytes:
        """Return the content of a queued or trial message; see ``read_content``."""
        return await read_content(self._state, self.message_queries, loader, id)

    async def cancel(self, selection: MessageSelection, *, bounce: bool, dry_run: bool) -> CancelEffect:
        """Cancel queued messages; see ``cancel_selected``."""
        return await cancel_selected(self._state, self.message_queries, selection, bounce=bounce, dry_run=dry_run)

    async def report(self, type_name: str) -> ReportTable:
        """Build a report. *type_name* must be a key of ``REPORTS``."""
        now = utc_now()
        report = await self.message_queries.run(lambda index: REPORTS[type_name](index, now))
        if type_name == "feedback":
            self._state.complaints = report.headline
        return report

    async def settings(self) -> SettingList:
        """Return all configuration keys with their values and origins."""
        return list_settings(await read_settings_in_force(self.settings_now))

    async def inject(
        self, message: dict[str, object], key: str = "", *, peer: tuple[str, int] | None = None, dry_run: bool = False
    ) -> Effect:
        """Queue a message; see ``submit``."""
        return await submit(self._state, message, key, peer, dry_run=dry_run)

    async def requeue(self, reason: str = "", limit: int | None = None, *, dry_run: bool = False) -> Effect:
        """Return dead letters to their original queue."""
        effect = await requeue(self._state, reason, limit, dry_run=dry_run)
        if not dry_run:
            self._dead_letter_cache = -DEAD_LETTER_CACHE_S, DeadLetterSample()
        return await self.changes.record(effect)

    async def release(self, ids: Sequence[str], rejection: str | None = None, *, dry_run: bool = False) -> Effect:
        """Deliver held mail, or fail it with the reason *rejection*."""
        effect = await release(self._state, ids, rejection, dry_run=dry_run)
        if not dry_run:
            self._dead_letter_cache = -DEAD_LETTER_CACHE_S, DeadLetterSample()
        return await self.changes.record(effect)

    async def purge(self, queue: str, older_than: str, *, dry_run: bool = False) -> PurgeEffect:
        """Delete a queue's old messages."""
        effect = await purge(self._state, queue, older_than, dry_run=dry_run)
        if not dry_run:
            self._dead_letter_cache = -DEAD_LETTER_CACHE_S, DeadLetterSample()
        return await self.changes.record(effect)

    async def flush(self, *, site: str = "", ids: Sequence[str] = (), dry_run: bool = False) -> Effect:
        """Retry deferred messages now."""
        return await self.changes.record(await flush(self._state, site=site, ids=list(ids), dry_run=dry_run))

    async def add_rule(self, type_name: str, texts: Mapping[str, str], *, dry_run: bool = False) -> Effect:
        """Add a rule or preview its effect. *texts* holds the unparsed arguments by name.

        Raises:
            FieldError: An argument is invalid.
            StateUnavailable: The database is unreachable.
        """
        rule_type, token = RULE_TYPES[type_name], None
        if type_name == "tokens":  # the secret is generated here and returned only once
            token = new_token()
            texts = {**texts, "sha256": hash_token(token)}
        parsed_form = parse_arguments(get_rule_arguments(rule_type), texts, rule_type.repeated_field)
        parsed_form.raise_first_error()
        try:
            rule = await asyncio.to_thread(build_rule, rule_type, parsed_form.values)
        except ValueError as error:
            raise FieldError("", format_error(error)) from error
        effects = describe_effects(self._state, rule_type, rule, int(time.time()))
        if not dry_run:
            try:
                await self._rules.change(type_name, [rule])
            except ValueError as error:
                raise FieldError("properties", format_error(error)) from error
            await self._notify_workers()
        public_texts = {name: text for name, text in parsed_form.texts.items() if name not in SECRET_FIELDS}
        cli_command = format_command(rule_type, public_texts)
        if token is not None:
            cli_command = cli_command.replace(" add ", " make ", 1)
        return Effect(
            sentences=effects, command=cli_command, done=not dry_run, ids=[rule.id], token=None if dry_run else token
        )

    async def keys(self) -> Sequence[DkimKey]:
        """Return the DKIM keys, including private keys, sorted by ID."""
        rules = (await self._rules.read("dkim_keys"))["dkim_keys"]
        return sorted((key for key in rules if isinstance(key, DkimKey)), key=lambda key: key.id)

    async def clients(self) -> ClientList:
        """Return connected and recently rejected SMTP clients."""
        return await list_clients(self._state)

    def describe_affected_mail(self, type_name: str, rule: Rule) -> list[Chip]:
        """Describe how much mail a rule would affect."""
        return describe_affected_mail(self._state, RULE_TYPES[type_name], rule, int(time.time()))

    async def remove_rule(self, type_name: str, id: str, *, dry_run: bool = False) -> Effect | None:
        """Remove a rule or preview its removal. Return ``None`` if it does not exist."""
        rule_type = RULE_TYPES[type_name]
        rule = next(
            (stored_rule for stored_rule in (await self._rules.read(type_name))[type_name] if stored_rule.id == id),
            None,
        )
        if rule is None:
            return None
        if not dry_run:
            await self._rules.change(type_name, remove=[id])
            await self._notify_workers()
        noun = get_rule_noun(type_name)
        text = f"The {noun} {'would be' if dry_run else 'was'} removed. Changes take effect within two seconds."
        return Effect(
            sentences=[Chip(text=text)],
            command=f"mtaq {rule_type.command} remove {shlex.quote(id)}",
            done=not dry_run,
            ids=[id],
            token=None,
        )

    async def test_rules(self, type_name: str, texts: Mapping[str, str]) -> list[dict[str, Any]]:
        """Run the test command of a rule type and return its rows.

        Raises:
            FieldError: An argument is invalid.
        """
        rule_type = RULE_TYPES[type_name]
        assert rule_type.test is not None, "only called for rule types that have a test"
        parsed_form = parse_arguments(rule_type.test.arguments, texts)
        parsed_form.raise_first_error()
        return [dict(row) for row in await self._rules.test(type_name, parsed_form.values)]

    async def _notify_workers(self) -> None:
        """Notify the workers of a rule change. A failure is ignored, because the workers also poll the database."""
        exchange = self.settings_now.state.cluster_exchange
        if exchange is not None:
            with contextlib.suppress(BrokerError, TimeoutError):
                await self._state.queues.broker.broadcast(exchange, b"changed", timeout_s=BROADCAST_TIMEOUT_S)

    async def list_rules(self, type_name: str) -> RuleList:
        """Return the rules of type *type_name*, a key of ``RULE_TYPES``."""
        listing = await self._rules.list(type_name)
        if type_name != "routes":
            return listing
        hosts = ", ".join(default_route(self.settings_now.deliver).hosts)
        target = f"through the smarthost {hosts}" if hosts else "directly to the recipients' MX hosts"
        headline = listing.headline.model_copy(update={"more": f"Mail that matches no named route is sent {target}."})
        return listing.model_copy(update={"headline": headline})
