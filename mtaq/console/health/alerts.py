"""Dashboard alerts: a fixed set of checks, each with a message and a suggested action.

The first alert appears immediately; further ones must persist for a minute. An alert clears a minute after its
condition ends.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from urllib.parse import quote

from mtaq.console.formatting import format_duration, format_percent, format_time, pluralize, spell_count
from mtaq.console.queues.monitor import age_of_oldest, total_depth
from mtaq.console.schemas import Button, Concern, Tone
from mtaq.console.snapshot import ConsoleState
from mtaq.console.stats.site_names import display_name
from mtaq.deliver.delays.requeue import matches_site
from mtaq.state.rules.pause import Pause
from mtaq.state.rules.throttle import Throttle

DEBOUNCE_S = 60
MAX_ALERTS = 5

#: The script is considered behind when the oldest inbox message is older than this.
MAX_INBOX_AGE_S = 30
#: A site's deferral and failure rates are checked only with this many attempts in the window.
MIN_ATTEMPTS, WINDOW_S = 100, 300
MAX_DEFERRAL_RATE, MAX_FAILURE_RATE = 0.10, 0.02
HELD_THRESHOLD = 1000
#: Alert when this fraction of a connection limit is in use.
CONNECTION_USAGE_THRESHOLD = 0.95
#: How long an alert for a one-off event stays visible.
EVENT_ALERT_TTL_S = 600
#: Warning periods for certificate and key expiry, and for a full disk.
EXPIRY_WARNING_S, DISK_WARNING_S = 14 * 86_400, 86_400


@dataclass(frozen=True, slots=True, kw_only=True)
class Alert:
    """A problem that a check has detected. The attributes match those of ``Concern``."""

    rule: str
    tone: Tone
    title: str
    text: str
    messages: int = 0
    button: Button | None = None
    since: float | None = None


@dataclass(slots=True)
class _ActiveAlert:
    alert: Alert
    since: float
    last_seen: float


class AlertTracker:
    """Tracks how long each alert has been active."""

    def __init__(self) -> None:
        self._active: dict[str, _ActiveAlert] = {}

    def evaluate(self, state: ConsoleState, now: float) -> None:
        """Run all checks and drop the alerts that have cleared."""
        for check in ALERT_CHECKS:
            for alert in check(state, now):
                active = self._active.get(alert.rule)
                since = alert.since or (now if active is None else active.since)
                self._active[alert.rule] = _ActiveAlert(alert, since, now)
        for name, active in list(self._active.items()):
            if now - active.last_seen > DEBOUNCE_S:
                del self._active[name]

    def visible(self, now: float) -> list[Concern]:
        """Return the alerts to display: outages first, then by number of affected messages."""
        persistent = [active for active in self._active.values() if now - active.since >= DEBOUNCE_S]
        selected = persistent or sorted(self._active.values(), key=lambda active: active.since)[:1]
        selected.sort(key=lambda active: (not active.alert.rule.startswith("away"), -active.alert.messages))
        return [
            Concern(
                rule=active.alert.rule, tone=active.alert.tone, title=active.alert.title, text=active.alert.text,
                since=datetime.fromtimestamp(active.since, UTC), messages=active.alert.messages,
                button=active.alert.button,
            )
            for active in selected[:MAX_ALERTS]
        ]  # fmt: skip


def _format_time(at: float, now: float) -> str:
    return format_time(datetime.fromtimestamp(at, UTC), now=datetime.fromtimestamp(now, UTC))


def check_broker_outage(state: ConsoleState, now: float) -> Iterator[Alert]:
    """Alert if all workers have lost the broker, or if no worker reports and the console has lost it."""
    workers = state.workers(int(now))
    disconnected = [process for process in workers if process.broker != "up"]
    since = state.queues.unavailable_since
    if disconnected and len(disconnected) == len(workers):
        description = {"blocked": "is blocking publishers", "silent": "is not confirming messages"}.get(
            str(disconnected[0].broker), "is not responding"
        )
        text = f"{state.broker_name()} {description}. {state.queues.last_error}".strip()
        yield Alert(
            rule="away broker", tone="lost", title=(f"{state.broker_name()} is unavailable"), text=text, since=since
        )
    elif since is not None and not workers:
        title = f"{state.broker_name()} is unavailable"
        yield Alert(rule="away broker", tone="lost", title=title, text=state.queues.last_error, since=since)


def check_storage_outages(state: ConsoleState, now: float) -> Iterator[Alert]:
    """Alert if a journal or database outage was logged and has not ended."""
    for lost, restored, title, text in (
        ("journal.lost", "journal.restored", "The journal cannot be written",
            "Delivery is suspended until it is writable again."),
        ("state.lost", "state.restored", "The database is unavailable", "The last loaded rules still apply."),
    ):  # fmt: skip
        events = [logged for logged in state.traffic.events if logged.event in (lost, restored)]
        if events and events[-1].event == lost:
            reason = str(events[-1].fields.get("reason", ""))
            yield Alert(
                rule=f"away {lost}", tone="lost", title=title, text=f"{text} {reason}".strip(), since=events[-1].at
            )


def check_inbox_backlog(state: ConsoleState, now: float) -> Iterator[Alert]:
    """Alert if the inbox has no consumer or the consumer is falling behind."""
    queues = state.settings.queues
    inbox = queues.rabbitmq_inbox
    depth = state.queues.depths.get(inbox) if inbox and inbox != queues.rabbitmq_outbox else None
    if inbox is None or depth is None or not depth.ready:
        return
    button = Button(label="Open queues", path="/queues")
    if not depth.consumers:
        title, text = (
            "The inbox has no consumer",
            f"{spell_count(depth.ready, 'message is', 'messages are')} waiting for your script.",
        )
        yield Alert(rule="inbox", tone="lost", title=title, text=text, messages=depth.ready, button=button)
        return
    age = estimate_inbox_age_s(state, now)
    if (age is None or age > MAX_INBOX_AGE_S) and (state.queues.growth(inbox) or 0) > 0:
        title = "Your script is falling behind" + (f": {format_duration(age)}" if age is not None else "")
        text = f"{pluralize(depth.ready, 'message is', 'messages are')} waiting in {inbox}, and the backlog is growing."
        yield Alert(rule="inbox", tone="later", title=title, text=text, messages=depth.ready, button=button)


def estimate_inbox_age_s(state: ConsoleState, now: float) -> int | None:
    """Estimate the age of the oldest inbox message in seconds, or return ``None`` if unknown."""
    depth = state.queues.depths.get(state.settings.queues.rabbitmq_inbox or "")
    if depth is None:
        return None
    seconds = min(3600, int(now) - state.traffic.since) if state.traffic.since else 0
    arrivals = state.traffic.all.series("received", int(now), seconds, 1) if seconds > 0 else []
    return age_of_oldest(depth.ready, arrivals, 1)


def check_site_error_rates(state: ConsoleState, now: float) -> Iterator[Alert]:
    """Alert for sites with a high deferral or failure rate."""
    digest = state.history.digest
    for site in list(state.traffic.sites()):
        counts = state.traffic.site(site)
        if counts is None:
            continue
        attempts = {name: counts.total(name, int(now), WINDOW_S) for name in ("delivered", "deferred", "failed")}
        total = sum(attempts.values())
        if total < MIN_ATTEMPTS:
            continue
        backlog = digest.sites.get(site)
        for event, tone, limit, verb in (
            ("deferred", "later", MAX_DEFERRAL_RATE, "defers"),
            ("failed", "lost", MAX_FAILURE_RATE, "rejects"),
        ):
            rate = attempts[event] / total
            if rate <= limit:
                continue
            if event == "failed" and rate < 2 * state.history.baseline_failure_rates.get(site, 0.0):
                continue
            replies = [reply for reply in state.history.replies.for_site(site) if reply.event == event]
            text = f"“{replies[0].text}”. " if replies and replies[0].text else ""
            if backlog is not None and backlog.total:
                text += f"{pluralize(backlog.total, 'message is', 'messages are')} waiting, "
                text += f"the oldest for {format_duration(now - backlog.oldest_at)}."
            name = display_name(site)
            yield Alert(
                rule=f"{event} {site}", tone="later" if tone == "later" else "lost",
                title=f"{name} {verb} {format_percent(rate)} of attempts", text=text.strip(),
                messages=backlog.total if backlog is not None else 0,
                button=Button(label=f"Open {name}", path=f"/sites/{quote(site, safe='/,:@')}"),
            )  # fmt: skip


def check_dead_letters(state: ConsoleState, now: float) -> Iterator[Alert]:
    """Alert if the dead-letter queue is not empty."""
    name = state.settings.queues.rabbitmq_dead
    dead_count = total_depth(state.queues.depths.get(name))
    if dead_count:
        title = f"{spell_count(dead_count, 'message')} could not be processed"
        reasons = [logged.fields.get("reason") for logged in state.traffic.events if logged.event == "outbox.dead"]
        text = f"In {name}" + (f": “{reasons[-1]}”." if reasons else ".") + " Senders are not notified."
        button = Button(label="View dead letters", path="/queues#dead")
        yield Alert(rule="dead", tone="lost", title=title, text=text, messages=dead_count, button=button)


def check_pauses(state: ConsoleState, now: float) -> Iterator[Alert]:
    """Alert if pauses are holding many messages."""
    held_count = state.history.digest.causes.get("pause", 0)
    pauses = [each for each in state.rules.get("pauses", ()) if isinstance(each, Pause)]
    if held_count <= HELD_THRESHOLD or not pauses:
        return
    latest = max(pauses, key=lambda pause: pause.created_at)
    subject = _describe_pause_scope(latest) if len(pauses) == 1 else f"{len(pauses)} pauses"
    until = (
        "until resumed" if latest.expires_at is None else f"until {_format_time(latest.expires_at.timestamp(), now)}"
    )
    title = f"{subject} {'is paused' if len(pauses) == 1 else 'are holding mail'}"
    origin = "Paused automatically" if latest.automatic else "Paused by an operator"
    text = (
        f"{origin} {until}{f': “{latest.reason}”' if latest.reason else ''}. "
        f"{pluralize(held_count, 'message is', 'messages are')} "
        "waiting."
    )
    button = (
        Button(label="Resume", path=f"/pauses/{latest.id}", method="DELETE")
        if len(pauses) == 1
        else Button(label="Open pauses", path="/pauses")
    )
    yield Alert(
        rule="pauses", tone="held", title=title, text=text, messages=held_count, button=button,
        since=latest.created_at.timestamp(),
    )  # fmt: skip


def _describe_pause_scope(pause: Pause) -> str:
    if pause.tag is not None:
        return f"Tag {pause.tag}"
    target = pause.scope.domain or pause.scope.site or pause.scope.source or pause.scope.pool
    return (
        f"Mail to {target}"
        if pause.scope.domain or pause.scope.site
        else f"Mail from {target}"
        if target
        else "All mail"
    )


def check_flood_throttles(state: ConsoleState, now: float) -> Iterator[Alert]:
    """Alert if a throttle created by a flood pattern is holding many messages."""
    for throttle in state.rules.get("throttles", ()):
        scope = throttle.scope if isinstance(throttle, Throttle) and throttle.automatic else None
        for site, backlog in state.history.digest.sites.items() if scope is not None and scope.site else ():
            held_count = backlog.causes.get("throttle", 0)
            if held_count > HELD_THRESHOLD and scope is not None and matches_site(scope.site or "", site):
                expires_at = throttle.expires_at
                until = "" if expires_at is None else f" until {_format_time(expires_at.timestamp(), now)}"
                text = (
                    f"Automatic backoff{until}: “{throttle.reason}”. "
                    f"{pluralize(held_count, 'message is', 'messages are')} "
                    "waiting."
                )
                yield Alert(
                    rule=f"flood {site}",
                    tone="held",
                    title=f"{display_name(site)} is throttled",
                    text=text,
                    messages=held_count,
                    since=throttle.created_at.timestamp(),
                    button=Button(label="Open limits", path="/limits"),
                )


def check_connection_limits(state: ConsoleState, now: float) -> Iterator[Alert]:
    """Alert if the instance is close to a connection limit."""
    gauges = state.gauges()
    for usage in gauges.connection_usage() if gauges is not None else ():
        if usage.used >= CONNECTION_USAGE_THRESHOLD * usage.limit:
            title = f"{usage.used:,} of {pluralize(usage.limit, 'connection is', 'connections are')} in use"
            text = f"When {usage.key} is reached, new clients are rejected and deliveries are delayed."
            yield Alert(rule=usage.key, tone="held", title=title, text=text)


def check_expiry_and_disk(state: ConsoleState, now: float) -> Iterator[Alert]:
    """Alert if a certificate or key expires within two weeks, or the disk will fill within a day."""
    expiry_times = {each.path: each.expires_at for each in state.resources.certificates}
    expiry_times |= {f"DKIM key {key.id}": key.expires_at for key in state.rules.get("dkim_keys", ()) if key.expires_at}
    for name, at in expiry_times.items():
        remaining_s = at.timestamp() - now
        if remaining_s < EXPIRY_WARNING_S:
            description = f"expires in {format_duration(remaining_s)}" if remaining_s > 0 else "has expired"
            text = f"It cannot be used after {at.day} {at:%B}."
            yield Alert(rule=f"end {name}", tone="lost", title=f"{name} {description}", text=text)
    full_s = state.resources.disk_full_s
    if full_s is not None and full_s < DISK_WARNING_S:
        text = (
            f"Estimated from the recent growth of {state.settings.process.data_directory}. No mail is accepted "
            "while the disk is full."
        )
        yield Alert(rule="disk", tone="lost", title=f"The disk will be full in {format_duration(full_s)}", text=text)


_EVENT_TITLES = {
    "login.back_end_lost": "An authentication backend is unavailable",
    "spam.filter_lost": "The spam filter is not responding",
    "certificate.refused": "A new certificate cannot be used",
    "spool.held": "The spool directory cannot be processed",
    "worker.died": "A worker crashed and was restarted",
}


def check_recent_events(state: ConsoleState, now: float) -> Iterator[Alert]:
    """Alert for important events logged in the last few minutes."""
    for event, title in _EVENT_TITLES.items():
        events = [
            logged
            for logged in state.traffic.events
            if logged.event == event and logged.fields.get("role") != "console"
        ]
        if events and now - events[-1].at < EVENT_ALERT_TTL_S:
            fields = events[-1].fields
            text = str(
                fields.get("reason")
                or fields.get("error")
                or f"Process {fields.get('pid', '')} ({fields.get('role', '')})."
            )
            yield Alert(rule=event, tone="lost", title=title, text=text, since=events[-1].at)


ALERT_CHECKS: tuple[Callable[[ConsoleState, float], Iterator[Alert]], ...] = (
    check_broker_outage,
    check_storage_outages,
    check_inbox_backlog,
    check_site_error_rates,
    check_dead_letters,
    check_pauses,
    check_flood_throttles,
    check_connection_limits,
    check_expiry_and_disk,
    check_recent_events,
)
