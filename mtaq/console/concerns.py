"""Dashboard alerts: a fixed set of checks, each with a message and a suggested action.

The first alert appears immediately; further ones must persist for a minute. An alert clears a minute after its
condition ends.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from urllib.parse import quote

from mtaq.console.answers import Button, Concern, Tone
from mtaq.console.known import Known
from mtaq.console.queue_watch import age_of_oldest, waiting
from mtaq.console.site_names import spoken
from mtaq.console.words import begin, clock, count, duration, percent
from mtaq.deliver.requeue import names_site
from mtaq.state.kinds.pause import Pause
from mtaq.state.kinds.throttle import Throttle

HOLDS_S = 60
MOST_SHOWN = 5

#: The script is considered behind when the oldest inbox message is older than this.
BEHIND_S = 30
#: A site's deferral and failure rates are checked only with this many attempts in the window.
ENOUGH_ATTEMPTS, WINDOW_S = 100, 300
DEFERS, FAILS = 0.10, 0.02
MANY_HELD = 1000
#: Alert when this fraction of a connection limit is in use.
NEARLY = 0.95
#: How long an alert for a one-off event stays visible.
NEWS_S = 600
#: Warning periods for certificate and key expiry, and for a full disk.
SOON_S, DAY_S = 14 * 86_400, 86_400


@dataclass(frozen=True, slots=True, kw_only=True)
class Trouble:
    """A problem that a check has detected. The attributes match those of ``Concern``."""

    rule: str
    tone: Tone
    title: str
    text: str
    messages: int = 0
    button: Button | None = None
    since: float | None = None


@dataclass(slots=True)
class _Held:
    finding: Trouble
    since: float
    last: float


class Concerns:
    """Tracks how long each alert has been active."""

    def __init__(self) -> None:
        self._held: dict[str, _Held] = {}

    def look(self, known: Known, now: float) -> None:
        """Run all checks and drop the alerts that have cleared."""
        for rule in RULES:
            for finding in rule(known, now):
                held = self._held.get(finding.rule)
                since = finding.since or (now if held is None else held.since)
                self._held[finding.rule] = _Held(finding, since, now)
        for name, held in list(self._held.items()):
            if now - held.last > HOLDS_S:
                del self._held[name]

    def shown(self, now: float) -> list[Concern]:
        """Return the alerts to display: outages first, then by number of affected messages."""
        old = [held for held in self._held.values() if now - held.since >= HOLDS_S]
        chosen = old or sorted(self._held.values(), key=lambda held: held.since)[:1]
        chosen.sort(key=lambda held: (not held.finding.rule.startswith("away"), -held.finding.messages))
        return [
            Concern(
                rule=held.finding.rule, tone=held.finding.tone, title=held.finding.title, text=held.finding.text,
                since=datetime.fromtimestamp(held.since, UTC), messages=held.finding.messages,
                button=held.finding.button,
            )
            for held in chosen[:MOST_SHOWN]
        ]  # fmt: skip


def _time(at: float, now: float) -> str:
    return clock(datetime.fromtimestamp(at, UTC), now=datetime.fromtimestamp(now, UTC))


def broker_away(known: Known, now: float) -> Iterator[Trouble]:
    """Alert if all workers have lost the broker, or if no worker reports and the console has lost it."""
    workers = known.workers(int(now))
    cut = [process for process in workers if process.broker != "up"]
    since = known.queues.away_since
    if cut and len(cut) == len(workers):
        words = {"blocked": "is blocking publishers", "silent": "is not confirming messages"}.get(
            str(cut[0].broker), "is not responding"
        )
        text = f"{known.broker_name()} {words}. {known.queues.trouble}".strip()
        yield Trouble(
            rule="away broker", tone="lost", title=(f"{known.broker_name()} is unavailable"), text=text, since=since
        )
    elif since is not None and not workers:
        title = f"{known.broker_name()} is unavailable"
        yield Trouble(rule="away broker", tone="lost", title=title, text=known.queues.trouble, since=since)


def outages(known: Known, now: float) -> Iterator[Trouble]:
    """Alert if a journal or database outage was logged and has not ended."""
    for lost, restored, title, text in (
        ("journal.lost", "journal.restored", "The journal cannot be written",
            "Delivery is suspended until it is writable again."),
        ("state.lost", "state.restored", "The database is unavailable", "The last loaded rules still apply."),
    ):  # fmt: skip
        about = [note for note in known.traffic.notes if note.event in (lost, restored)]
        if about and about[-1].event == lost:
            reason = str(about[-1].fields.get("reason", ""))
            yield Trouble(
                rule=f"away {lost}", tone="lost", title=title, text=f"{text} {reason}".strip(), since=about[-1].at
            )


def inbox_waits(known: Known, now: float) -> Iterator[Trouble]:
    """Alert if the inbox has no consumer or the consumer is falling behind."""
    queues = known.settings.queues
    inbox = queues.rabbitmq_inbox
    depth = known.queues.depths.get(inbox) if inbox and inbox != queues.rabbitmq_outbox else None
    if inbox is None or depth is None or not depth.ready:
        return
    page = Button(label="Open queues", path="/queues")
    if not depth.consumers:
        title, text = (
            "The inbox has no consumer",
            f"{begin(depth.ready, 'message is', 'messages are')} waiting for your script.",
        )
        yield Trouble(rule="inbox", tone="lost", title=title, text=text, messages=depth.ready, button=page)
        return
    age = inbox_age(known, now)
    if (age is None or age > BEHIND_S) and (known.queues.growth(inbox) or 0) > 0:
        title = "Your script is falling behind" + (f": {duration(age)}" if age is not None else "")
        text = f"{count(depth.ready, 'message is', 'messages are')} waiting in {inbox}, and the backlog is growing."
        yield Trouble(rule="inbox", tone="later", title=title, text=text, messages=depth.ready, button=page)


def inbox_age(known: Known, now: float) -> int | None:
    """Estimate the age of the oldest inbox message in seconds, or return ``None`` if unknown."""
    depth = known.queues.depths.get(known.settings.queues.rabbitmq_inbox or "")
    if depth is None:
        return None
    seconds = min(3600, int(now) - known.traffic.since) if known.traffic.since else 0
    arrivals = known.traffic.all.series("received", int(now), seconds, 1) if seconds > 0 else []
    return age_of_oldest(depth.ready, arrivals, 1)


def sites_refuse(known: Known, now: float) -> Iterator[Trouble]:
    """Alert for sites with a high deferral or failure rate."""
    digest = known.history.digest
    for site in list(known.traffic.sites()):
        counts = known.traffic.site(site)
        if counts is None:
            continue
        tried = {name: counts.total(name, int(now), WINDOW_S) for name in ("delivered", "deferred", "failed")}
        whole = sum(tried.values())
        if whole < ENOUGH_ATTEMPTS:
            continue
        there = digest.sites.get(site)
        for event, tone, limit, verb in (("deferred", "later", DEFERS, "defers"), ("failed", "lost", FAILS, "rejects")):
            part = tried[event] / whole
            if part <= limit:
                continue
            if event == "failed" and part < 2 * known.history.usual_failures.get(site, 0.0):
                continue
            answers = [kind for kind in known.history.replies.of(site) if kind.event == event]
            text = f"“{answers[0].text}”. " if answers and answers[0].text else ""
            if there is not None and there.total:
                text += f"{count(there.total, 'message is', 'messages are')} waiting, "
                text += f"the oldest for {duration(now - there.oldest_at)}."
            name = spoken(site)
            yield Trouble(
                rule=f"{event} {site}", tone="later" if tone == "later" else "lost",
                title=f"{name} {verb} {percent(part)} of attempts", text=text.strip(),
                messages=there.total if there is not None else 0,
                button=Button(label=f"Open {name}", path=f"/sites/{quote(site, safe='/,:@')}"),
            )  # fmt: skip


def dead_letters(known: Known, now: float) -> Iterator[Trouble]:
    """Alert if the dead-letter queue is not empty."""
    name = known.settings.queues.rabbitmq_dead
    number = waiting(known.queues.depths.get(name))
    if number:
        title = f"{begin(number, 'message')} could not be processed"
        reasons = [note.fields.get("reason") for note in known.traffic.notes if note.event == "outbox.dead"]
        text = f"In {name}" + (f": “{reasons[-1]}”." if reasons else ".") + " Senders are not notified."
        button = Button(label="View dead letters", path="/queues#dead")
        yield Trouble(rule="dead", tone="lost", title=title, text=text, messages=number, button=button)


def pauses_hold(known: Known, now: float) -> Iterator[Trouble]:
    """Alert if pauses are holding many messages."""
    held = known.history.digest.causes.get("pause", 0)
    pauses = [each for each in known.entries.get("pauses", ()) if isinstance(each, Pause)]
    if held <= MANY_HELD or not pauses:
        return
    last = max(pauses, key=lambda pause: pause.created_at)
    what = _what(last) if len(pauses) == 1 else f"{len(pauses)} pauses"
    until = "until resumed" if last.expires_at is None else f"until {_time(last.expires_at.timestamp(), now)}"
    title = f"{what} {'is paused' if len(pauses) == 1 else 'are holding mail'}"
    by = "Paused automatically" if last.automatic else "Paused by an operator"
    text = (
        f"{by} {until}{f': “{last.reason}”' if last.reason else ''}. {count(held, 'message is', 'messages are')} "
        "waiting."
    )
    button = (
        Button(label="Resume", path=f"/pauses/{last.id}", method="DELETE")
        if len(pauses) == 1
        else Button(label="Open pauses", path="/pauses")
    )
    yield Trouble(
        rule="pauses", tone="held", title=title, text=text, messages=held, button=button,
        since=last.created_at.timestamp(),
    )  # fmt: skip


def _what(pause: Pause) -> str:
    if pause.tag is not None:
        return f"Tag {pause.tag}"
    place = pause.scope.domain or pause.scope.site or pause.scope.source or pause.scope.pool
    return (
        f"Mail to {place}" if pause.scope.domain or pause.scope.site else f"Mail from {place}" if place else "All mail"
    )


def floods_hold(known: Known, now: float) -> Iterator[Trouble]:
    """Alert if a throttle created by a flood pattern is holding many messages."""
    for throttle in known.entries.get("throttles", ()):
        scope = throttle.scope if isinstance(throttle, Throttle) and throttle.automatic else None
        for site, there in known.history.digest.sites.items() if scope is not None and scope.site else ():
            held = there.causes.get("throttle", 0)
            if held > MANY_HELD and scope is not None and names_site(scope.site or "", site):
                end = throttle.expires_at
                until = "" if end is None else f" until {_time(end.timestamp(), now)}"
                text = (
                    f"Automatic backoff{until}: “{throttle.reason}”. {count(held, 'message is', 'messages are')} "
                    "waiting."
                )
                yield Trouble(
                    rule=f"flood {site}", tone="held", title=f"{spoken(site)} is throttled", text=text, messages=held,
                    since=throttle.created_at.timestamp(), button=Button(label="Open limits", path="/limits"),
                )  # fmt: skip


def connections_run_out(known: Known, now: float) -> Iterator[Trouble]:
    """Alert if the instance is close to a connection limit."""
    gauges = known.gauges()
    for cap in gauges.instance() if gauges is not None else ():
        if cap.used >= NEARLY * cap.most:
            title = f"{cap.used:,} of {count(cap.most, 'connection is', 'connections are')} in use"
            text = f"When {cap.key} is reached, new clients are rejected and deliveries are delayed."
            yield Trouble(rule=cap.key, tone="held", title=title, text=text)


def ends_soon(known: Known, now: float) -> Iterator[Trouble]:
    """Alert if a certificate or key expires within two weeks, or the disk will fill within a day."""
    ends = {each.path: each.expires_at for each in known.ends.certificates}
    ends |= {f"DKIM key {key.id}": key.expires_at for key in known.entries.get("dkim_keys", ()) if key.expires_at}
    for name, at in ends.items():
        left_s = at.timestamp() - now
        if left_s < SOON_S:
            words = f"expires in {duration(left_s)}" if left_s > 0 else "has expired"
            text = f"It cannot be used after {at.day} {at:%B}."
            yield Trouble(rule=f"end {name}", tone="lost", title=f"{name} {words}", text=text)
    full_s = known.ends.disk_full_s
    if full_s is not None and full_s < DAY_S:
        text = (
            f"Estimated from the recent growth of {known.settings.process.data_directory}. No mail is accepted "
            "while the disk is full."
        )
        yield Trouble(rule="disk", tone="lost", title=f"The disk will be full in {duration(full_s)}", text=text)


_TOLD = {
    "login.back_end_lost": "An authentication backend is unavailable",
    "spam.filter_lost": "The spam filter is not responding",
    "certificate.refused": "A new certificate cannot be used",
    "spool.held": "The spool directory cannot be processed",
    "worker.died": "A worker crashed and was restarted",
}


def happened(known: Known, now: float) -> Iterator[Trouble]:
    """Alert for important events logged in the last few minutes."""
    for event, title in _TOLD.items():
        about = [note for note in known.traffic.notes if note.event == event and note.fields.get("role") != "console"]
        if about and now - about[-1].at < NEWS_S:
            told = about[-1].fields
            text = str(
                told.get("reason") or told.get("error") or f"Process {told.get('pid', '')} ({told.get('role', '')})."
            )
            yield Trouble(rule=event, tone="lost", title=title, text=text, since=about[-1].at)


RULES: tuple[Callable[[Known, float], Iterator[Trouble]], ...] = (
    broker_away, outages, inbox_waits, sites_refuse, dead_letters, pauses_hold, floods_hold,
    connections_run_out, ends_soon, happened,
)  # fmt: skip
