"""The facade that pages and API routes call. Its methods delegate to the module for each topic."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any, TypeVar

from mtaq.config import Settings
from mtaq.console import timeline
from mtaq.console.actions import flush, inject, requeue
from mtaq.console.answers import (
    Chip,
    DeadGroup,
    Dialogue,
    Effect,
    EntryList,
    EntryRow,
    Frame,
    MessageList,
    MessageStory,
    Now,
    QueueList,
    QueueMessages,
    ReplyGroup,
    ReportAnswer,
    SettingList,
    SiteAnswer,
    SiteList,
)
from mtaq.console.answers.clients import ClientList
from mtaq.console.changes import Changes
from mtaq.console.clients import list_clients
from mtaq.console.cluster import Cluster
from mtaq.console.concerns import Concerns
from mtaq.console.effects import effects_of, mail_concerned
from mtaq.console.ends import EndingSoon
from mtaq.console.entries import SECRETS, Entries, make_entry
from mtaq.console.frame import answer_frame
from mtaq.console.history_reader import HistoryReader
from mtaq.console.identity import OurIdentity
from mtaq.console.imports import Uploads
from mtaq.console.kept_rings import KeptRings
from mtaq.console.known import Known
from mtaq.console.limits import KINDS as LIMIT_KINDS
from mtaq.console.limits import limits_at, warm_ups_at
from mtaq.console.live import Live, news
from mtaq.console.mail_actions import MailActions
from mtaq.console.mail_index import MailIndex
from mtaq.console.messages import find_messages
from mtaq.console.monitoring import measures
from mtaq.console.now import answer_now
from mtaq.console.pages.sentences import arguments, command, read_arguments, sentence
from mtaq.console.problems import FieldError
from mtaq.console.queue_reading import read_queue
from mtaq.console.queue_watch import QueueWatch
from mtaq.console.queues import answer_queues, dead_letters
from mtaq.console.rates import Span
from mtaq.console.reports import REPORTS
from mtaq.console.settings import list_settings
from mtaq.console.sites import answer_site, list_replies, list_sites
from mtaq.console.stories import dialogue_of, find_story
from mtaq.console.suppressed import Suppressed
from mtaq.console.traffic import Traffic
from mtaq.console.viewer import viewer
from mtaq.model.errors import BrokerError
from mtaq.model.times import utc_now
from mtaq.net.frames import FrameServer
from mtaq.state.aside import aside
from mtaq.state.control import live_of
from mtaq.state.database import StateUnavailable, Versions
from mtaq.state.entry import Entry
from mtaq.state.kinds import KINDS
from mtaq.state.kinds.dkim import DkimKey
from mtaq.state.kinds.token import ApiToken, digest_of_token, new_token
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.metrics import Measure
from mtaq.telemetry.story import Step

T = TypeVar("T")

LOOK_EVERY_S = 2.0
#: How long the summary of dead letters is cached.
DEAD_EVERY_S = 30.0
ANSWER_S = 10.0
TELL_S = 1.0
#: The rule types that are kept in memory and reloaded when they change.
_AT_HAND = ("sources", "pools", "blocks", "tokens", "dkim_keys", *timeline.KINDS)


class Console:
    """The data and operations behind the console pages and the API.

    Attributes:
        settings_now: The configuration.
        changes: The audit log.
        identity: The status of DKIM keys, certificates and source IPs.
        mail: Resend and suppress actions for messages.
        suppressed: The suppression list.
        uploads: Uploaded suppression files awaiting confirmation.
    """

    def __init__(self, settings: Settings, events: EventLog) -> None:
        data = Path(settings.process.data_directory)
        self.settings_now = settings
        self._events = events
        self._index = data / "console.db"
        self._live = Live()
        history = HistoryReader(
            data / "history",
            self._index,
            size_bytes=settings.log.history_size,
            age=timedelta(seconds=settings.log.history_age),
            on_news=self._live.take,
        )
        self._known = Known(settings, Traffic(), QueueWatch(settings), history, EndingSoon(settings))
        self._rings = KeptRings(self._known.traffic, data / "console.rings")
        self._frames = FrameServer(Path(settings.process.run_directory), self._heard)
        self._cluster = Cluster(
            self._known.queues.broker, f"{settings.state.cluster_exchange}.console", settings.process.server_id,
            self._known.traffic.take,
        )  # fmt: skip
        self._entries = Entries(settings.database_address)
        self.change_entries = self._entries.change
        self.test_entries = self._entries.test
        self._versions: Versions | None = None
        self._read: dict[str, Sequence[Entry]] = {}
        self.changes = Changes(settings.database_address)
        self.mail = MailActions(self._known, self.messages, self.changes.note)
        self.suppressed = Suppressed(settings.database_address)
        self.uploads = Uploads()
        self.identity = OurIdentity(self._known, settings, events, self.keys)
        self._concerns = Concerns()
        self._dead: tuple[float, list[DeadGroup]] = (-DEAD_EVERY_S, [])
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Start collecting statistics from the relay.

        Raises:
            OSError: Another console is already running for this instance.
        """
        self._rings.restore()
        await self._frames.start()
        self._known.history.start()
        works = [self._known.queues.run(), self._look(), self._live.run(), self.identity.run(), self._rings.run()]
        if self.settings_now.state.cluster_exchange is not None:
            works.append(self._cluster.run())
        self._tasks = [asyncio.create_task(work) for work in works]

    def _heard(self, frame: dict[str, Any]) -> None:
        self._known.traffic.take(frame)
        self._cluster.heard(frame)

    async def stop(self) -> None:
        """Stop the background tasks and save the statistics."""
        self._frames.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await asyncio.to_thread(self._rings.save)
        await asyncio.to_thread(self._known.history.close)

    async def _look(self) -> None:
        """Refresh the rules and evaluate alerts periodically."""
        while True:
            try:
                with contextlib.suppress(StateUnavailable, TimeoutError):
                    await self._read_entries()
                await asyncio.to_thread(self._known.ends.look, time.time())
                self._concerns.look(self._known, time.time())
            except Exception as error:  # keep the task alive; the next refresh may succeed
                self._events.bug(error)
            await asyncio.sleep(LOOK_EVERY_S)

    async def _read_entries(self) -> None:
        """Reload the cached rule types that have changed."""
        self._versions, changed = await self._entries.read_changed(_AT_HAND, self._versions)
        self._read |= changed
        now = utc_now()
        self._known.entries = {
            kind: [entry for entry in entries if not entry.is_over(now)] for kind, entries in self._read.items()
        }
        self._known.traffic.timeline.compare(self._known.entries, now.timestamp())

    def tokens(self) -> dict[str, ApiToken]:
        """Return the unexpired API tokens by digest. New tokens appear within two seconds."""
        now = utc_now()
        entries = self._known.entries.get("tokens", ())
        return {token.sha256: token for token in entries if isinstance(token, ApiToken) and not token.is_over(now)}

    def measures(self) -> list[Measure]:
        """Return the Prometheus metrics that the console computes itself."""
        now = time.time()
        rules: dict[str, float] = {}
        for concern in self._concerns.shown(now):
            rule = concern.rule.partition(" ")[0]
            rules[rule] = rules.get(rule, 0.0) + 1
        return list(measures(self._known, rules, int(now)))

    def is_ready(self, now: int) -> bool:
        """Return whether mail workers are reporting and all of them are connected to the broker."""
        workers = self._known.workers(now)
        return bool(workers) and all(process.broker == "up" for process in workers)

    def live(self) -> AsyncIterator[bytes]:
        """Yield the dashboard once a second, as server-sent events."""

        async def make() -> bytes:
            return news((await self.now()).model_dump_json())

        return self._live.follow("now", make)

    def tail(self, query: str = "") -> AsyncIterator[bytes]:
        """Yield matching events once a second, as server-sent events. Errors are raised on the first iteration."""
        return self._live.tail(query, viewer.get().domains)

    async def frame(self) -> Frame:
        """Return the status and user information shown on every page."""
        return answer_frame(self._known, self._concerns.shown(time.time()), viewer.get(), int(time.time()))

    async def now(self, span: Span = "hour") -> Now:
        """Return the dashboard, with rates for the period *span*."""
        return answer_now(self._known, self._concerns.shown(time.time()), int(time.time()), span)

    async def sites(self, cursor: str | None = None) -> SiteList:
        """Return a page of sites, ordered by the number of waiting messages."""
        return list_sites(self._known, int(time.time()), cursor)

    async def site(self, site: str, span: Span = "hour") -> SiteAnswer | None:
        """Return details of *site* with rates for *span*, or ``None`` if it has had no mail."""
        now, limits, warm_ups = int(time.time()), [], {}
        pauses: Sequence[EntryRow] = ()
        with contextlib.suppress(StateUnavailable, TimeoutError):
            pauses = await self._entries.pauses_of(site)
            control = live_of(await self._entries.read(*LIMIT_KINDS), utc_now)
            sources = sorted(self._known.traffic.sources_of(site))
            per_site = self.settings_now.deliver.delivery_connections_per_site
            gauges = self._known.gauges()
            there = self._known.history.digest.sites.get(site)
            is_held = there is not None and "throttle" in there.causes
            limits = limits_at(control, gauges, site, sources, per_site, is_held=is_held)
            warm_ups = warm_ups_at(control, gauges, site, sources)
        return answer_site(self._known, site, limits, warm_ups, now, span, pauses)

    async def replies(self, site: str) -> list[ReplyGroup]:
        """Return the site's SMTP replies in the last hour, most frequent first."""
        return list_replies(self._known, site)

    async def queues(self) -> QueueList:
        """Return queue depths, the retry schedule and dead-letter reasons."""
        read_at, groups = self._dead
        if time.monotonic() - read_at >= DEAD_EVERY_S:
            with contextlib.suppress(BrokerError, TimeoutError):
                async with asyncio.timeout(ANSWER_S):
                    groups = await dead_letters(self._known)
            self._dead = time.monotonic(), groups
        return answer_queues(self._known, groups, int(time.time()))

    async def queue(self, name: str, *, delayed: bool = False, limit: int = 10) -> QueueMessages | None:
        """Preview the first messages in a queue. Content requires the ``operate`` scope; see ``read_queue``."""
        whole = "operate" in viewer.get().scopes
        return await read_queue(self._known, name, delayed=delayed, limit=limit, whole=whole)

    async def messages(self, query: str = "", *, outcome: str = "all", cursor: str | None = None) -> MessageList:
        """Search the message history.

        Raises:
            QueryError: The query is invalid.
        """
        domains, now = viewer.get().domains, utc_now()
        return await self._ask(
            lambda index: find_messages(index, query, outcome=outcome, cursor=cursor, domains=domains, now=now)
        )

    async def message(self, id: str) -> MessageStory | None:
        """Return the trace of message *id*, or ``None`` if it is not found."""
        found = await self._story(id)
        return None if found is None else found[0]

    async def dialogue(self, id: str, attempt: int) -> Dialogue | None:
        """Return the SMTP transcript of an attempt, or ``None`` if there is no such attempt."""
        found = await self._story(id)
        return None if found is None else dialogue_of(id, attempt, found[1])

    async def _story(self, id: str) -> tuple[MessageStory, list[Step]] | None:
        domains, now = viewer.get().domains, utc_now()
        folder = Path(self.settings_now.process.data_directory) / "history"
        return await self._ask(lambda index: find_story(index, folder, id, domains, now))

    async def report(self, kind: str) -> ReportAnswer:
        """Build the report named *kind*, a key of ``REPORTS``."""
        now = utc_now()
        return await self._ask(lambda index: REPORTS[kind](index, now))

    async def _ask(self, question: Callable[[MailIndex], T]) -> T:
        def at_once() -> T:
            index = MailIndex(self._index)
            with contextlib.closing(index):
                return question(index)

        return await aside(at_once, timeout_s=ANSWER_S)

    def settings(self) -> SettingList:
        """Return all configuration keys with their values and origins."""
        return list_settings(self.settings_now)

    async def inject(self, message: dict[str, object], key: str = "", *, dry_run: bool = False) -> Effect:
        """Put a message into the outbox; see ``actions.inject``."""
        return await inject(self._known, message, key, dry_run=dry_run)

    async def requeue(self, reason: str = "", limit: int | None = None, *, dry_run: bool = False) -> Effect:
        """Return dead letters to their original queue."""
        effect = await requeue(self._known, reason, limit, dry_run=dry_run)
        if not dry_run:
            self._dead = -DEAD_EVERY_S, []
        return await self.changes.note(effect)

    async def flush(self, *, site: str = "", ids: Sequence[str] = (), dry_run: bool = False) -> Effect:
        """Retry deferred messages now."""
        return await self.changes.note(await flush(self._known, site=site, ids=list(ids), dry_run=dry_run))

    async def add_entry(self, kind: str, texts: Mapping[str, str], *, dry_run: bool = False) -> Effect:
        """Add a rule or preview its effect. *texts* holds the unparsed arguments by name.

        Raises:
            FieldError: An argument is invalid.
            StateUnavailable: The database is unreachable.
        """
        about, token = KINDS[kind], None
        if kind == "tokens":  # the secret is generated here and returned only once
            token = new_token()
            texts = {**texts, "sha256": digest_of_token(token)}
        typed = read_arguments(arguments(about), texts, about.each)
        if typed.mistakes:
            raise FieldError(*next(iter(typed.mistakes.items())))
        try:
            entry = await asyncio.to_thread(make_entry, about, typed.values)
        except ValueError as error:
            raise FieldError("", sentence(error)) from error
        effects = effects_of(self._known, about, entry, int(time.time()))
        if not dry_run:
            try:
                await self._entries.change(kind, [entry])
            except ValueError as error:
                raise FieldError("properties", sentence(error)) from error
            await self._told()
        hidden = {name: text for name, text in typed.texts.items() if name not in SECRETS}
        same = command(about, hidden)
        if token is not None:
            same = same.replace(" add ", " make ", 1)
        return Effect(
            sentences=effects, command=same, done=not dry_run, ids=[entry.id], token=None if dry_run else token
        )

    async def keys(self) -> Sequence[DkimKey]:
        """Return the DKIM keys, including private keys, sorted by ID."""
        found = (await self._entries.read("dkim_keys"))["dkim_keys"]
        return sorted((key for key in found if isinstance(key, DkimKey)), key=lambda key: key.id)

    async def clients(self) -> ClientList:
        """Return connected and recently rejected SMTP clients."""
        return await list_clients(self._known)

    def mail_concerned(self, kind: str, entry: Entry) -> list[Chip]:
        """Describe how much mail a rule would affect."""
        return mail_concerned(self._known, KINDS[kind], entry, int(time.time()))

    async def remove_entry(self, kind: str, id: str, *, dry_run: bool = False) -> Effect | None:
        """Remove a rule or preview its removal. Return ``None`` if it does not exist."""
        about = KINDS[kind]
        entry = next((each for each in (await self._entries.read(kind))[kind] if each.id == id), None)
        if entry is None:
            return None
        if not dry_run:
            await self._entries.change(kind, remove=[id])
            await self._told()
        one = about.one or about.verb.replace("-", " ")
        text = f"The {one} {'would be' if dry_run else 'was'} removed. Changes take effect within two seconds."
        return Effect(
            sentences=[Chip(text=text)],
            command=f"mtaq {about.verb} remove {id}",
            done=not dry_run,
            ids=[id],
            token=None,
        )

    async def test_entry(self, kind: str, texts: Mapping[str, str]) -> list[dict[str, Any]]:
        """Run the test command of a rule type and return its rows.

        Raises:
            FieldError: An argument is invalid.
        """
        about = KINDS[kind]
        assert about.test is not None, "only called for rule types that have a test"
        typed = read_arguments(about.test.arguments, texts)
        if typed.mistakes:
            raise FieldError(*next(iter(typed.mistakes.items())))
        return [dict(row) for row in await self._entries.test(kind, typed.values)]

    async def _told(self) -> None:
        """Notify the workers of a rule change. They also poll, so failures are ignored."""
        exchange = self.settings_now.state.cluster_exchange
        if exchange is not None:
            with contextlib.suppress(BrokerError, TimeoutError):
                await self._known.queues.broker.broadcast(exchange, b"changed", timeout_s=TELL_S)

    async def entries(self, kind: str) -> EntryList:
        """Return the rules of type *kind*, a key of ``RULE_TYPES``."""
        return await self._entries.list(kind)
