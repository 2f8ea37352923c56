"""Assess the relay's health periodically, log the changes, and send them to the alert targets."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path

from mtaq.admin.alerts.sending import describe_target, fingerprint, send_notification
from mtaq.admin.alerts.state import Notification, StateFiles
from mtaq.admin.alerts.tracker import MAX_LISTED_PROBLEMS, AlertTracker, Change
from mtaq.admin.diagnostics.health.assessment import assess
from mtaq.admin.diagnostics.health.instance_settings import list_alert_urls, query_settings
from mtaq.admin.diagnostics.health.observation import Observation, observe
from mtaq.admin.diagnostics.health.processes import TIMEOUT_S
from mtaq.broker.port import Broker
from mtaq.broker.setup import create_broker, is_embedded
from mtaq.config import Settings
from mtaq.model.errors import MtaqError
from mtaq.runtime.tasks import BackgroundTasks
from mtaq.telemetry.event_types import ALERT_FAILED, ALERT_SENT, HEALTH_ERROR, HEALTH_RESOLVED, HEALTH_WARNING
from mtaq.telemetry.events import EventLog

#: The delay before a failed notification is sent again doubles from one interval up to this.
MAX_RETRY_DELAY_S = 600.0
#: At shutdown, a notification in progress may finish, so that the next watcher does not repeat it.
_STOP_GRACE_S = 3.0


class HealthWatcher:
    """The instance's only watcher. It may block on files, so it needs an event loop of its own."""

    def __init__(self, get_settings: Callable[[], Settings], events: EventLog) -> None:
        self._get_settings = get_settings
        self._events = events
        self._files = StateFiles(get_settings())
        self._tracker = AlertTracker(self._files.load())
        self._broker: Broker | None = None
        self._observation: Observation | None = None
        self._has_problems = False
        self._urls: list[str] = []
        self._sender_by_url: dict[str, asyncio.Task[None]] = {}
        self._senders = BackgroundTasks(events)

    async def run(self, stop_requested: Future[None]) -> None:
        """Assess the relay every ``alert-interval``, until another thread completes *stop_requested*."""
        async with self._senders:
            async with BackgroundTasks(self._events) as tasks:
                tasks.every(self._get_settings().alerts.alert_interval, self._assess)
                await asyncio.wrap_future(stop_requested)
            self._urls = []
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._senders.wait(), _STOP_GRACE_S)
        await self._disconnect()

    async def _assess(self) -> None:
        settings = self._get_settings()
        observation = await observe(settings, previous=self._observation, broker=await self._connect(settings))
        if observation.queues.error:
            await self._disconnect()
        problems = assess(observation)
        for change in self._tracker.update(observation, problems):
            self._log(change)
        self._observation, self._has_problems = observation, bool(problems)
        if self._tracker.state.notifications:
            self._urls = list_alert_urls([settings, *await query_settings(Path(settings.process.run_directory))])
            self._tracker.prune_notifications([fingerprint(url) for url in self._urls], observation.now)
        self._save()
        self._sender_by_url = {url: task for url, task in self._sender_by_url.items() if not task.done()}
        for url in self._urls:
            if url not in self._sender_by_url and self._find_unsent(url) is not None:
                self._sender_by_url[url] = self._senders.start(self._send_all(url))

    async def _connect(self, settings: Settings) -> Broker | None:
        """Return a lasting connection, because RabbitMQ logs each new one. Without it, ``observe`` reports why."""
        if self._broker is None and not is_embedded(settings):
            self._broker = create_broker(settings, "health", polls=True)
            try:
                await asyncio.wait_for(self._broker.start(), TIMEOUT_S)
            except (MtaqError, OSError):
                await self._disconnect()
        return self._broker

    async def _disconnect(self) -> None:
        broker, self._broker = self._broker, None
        if broker is not None:
            with contextlib.suppress(MtaqError, OSError):
                await asyncio.wait_for(broker.close(), 1.0)

    def _save(self) -> None:
        assert self._observation is not None, "only an assessment changes the state"
        self._files.save(self._tracker.state, assessed_at=self._observation.now, has_problems=self._has_problems)

    def _log(self, change: Change) -> None:
        if not change.problems:
            self._events.write(HEALTH_RESOLVED, check=change.alert.rules[0], reason=change.alert.title)
        for problem in change.problems[:MAX_LISTED_PROBLEMS]:
            reason = problem.to_finding().text
            if problem.level == "error":
                self._events.write(HEALTH_ERROR, check=problem.rule, reason=reason, fix=problem.fix)
            else:
                self._events.write(HEALTH_WARNING, check=problem.rule, reason=reason, fix=problem.fix)

    def _find_unsent(self, url: str) -> Notification | None:
        unsent = (each for each in self._tracker.state.notifications if fingerprint(url) not in each.sent_to)
        return next(unsent, None) if url in self._urls else None

    async def _send_all(self, url: str) -> None:
        """Send a target its notifications in order, retrying until they expire or the target is removed."""
        delay_s = float(self._get_settings().alerts.alert_interval)
        while (notification := self._find_unsent(url)) is not None:
            target = describe_target(url, self._urls.index(url) + 1)
            if error := await send_notification(url, notification.level, notification.title, notification.body):
                self._events.write(ALERT_FAILED, target=target, reason=notification.title, error=error)
                await asyncio.sleep(delay_s)
                delay_s = min(delay_s * 2, MAX_RETRY_DELAY_S)
            else:
                notification.sent_to.append(fingerprint(url))
                self._save()
                self._events.write(ALERT_SENT, target=target, reason=notification.title)
