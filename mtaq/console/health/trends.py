"""Warnings about trends in the console's statistics. They supplement the general health checks."""

from __future__ import annotations

from collections.abc import Iterator

from mtaq.admin.diagnostics.finding import WARNING
from mtaq.admin.diagnostics.health.problem import Problem, count_messages
from mtaq.console.formatting import format_duration, format_percent, pluralize
from mtaq.console.snapshot import ConsoleState
from mtaq.console.stats.site_names import display_name

#: A site's deferral and failure rates are checked only with this many attempts in the window.
MIN_ATTEMPTS, WINDOW_S = 100, 300
MAX_DEFERRAL_RATE, MAX_FAILURE_RATE = 0.10, 0.02
#: Warn when this fraction of a connection limit is in use.
CONNECTION_USAGE_THRESHOLD = 0.95
DISK_WARNING_S = 86_400


def check_trends(state: ConsoleState, now: float) -> list[Problem]:
    """Run all trend checks and return their warnings."""
    checks = _check_connection_limits, _check_disk_growth, _check_complaints
    return [*_check_site_error_rates(state, now), *(problem for check in checks for problem in check(state))]


def _check_site_error_rates(state: ConsoleState, now: float) -> Iterator[Problem]:
    for site, counts in state.traffic.by_site().items():
        attempt_counts = {name: counts.total(name, int(now), WINDOW_S) for name in ("delivered", "deferred", "failed")}
        total = sum(attempt_counts.values())
        if total < MIN_ATTEMPTS:
            continue
        backlog = state.history.digest.sites.get(site)
        waiting_count = 0 if backlog is None else backlog.total
        for event, limit, verb in (("deferred", MAX_DEFERRAL_RATE, "defers"), ("failed", MAX_FAILURE_RATE, "rejects")):
            rate = attempt_counts[event] / total
            if rate <= limit or (event == "failed" and rate < 2 * state.history.baseline_failure_rates.get(site, 0.0)):
                continue
            if event == "deferred" and (backlog is None or "retry" not in backlog.causes):  # it has recovered
                continue
            replies = [reply for reply in state.history.replies.for_site(site, now) if reply.event == event]
            text = f"“{replies[0].text}”. " if replies and replies[0].text else ""
            if backlog is not None and waiting_count:
                oldest_age = format_duration(now - backlog.oldest_at)
                text += f"{count_messages(waiting_count)} waiting, the oldest for {oldest_age}."
            yield Problem(
                rule=f"{event} {site}", severity=WARNING,
                title=f"{display_name(site)} {verb} {format_percent(rate)} of attempts", text=text.strip(),
                fix="Check the site's replies, and lower its limits or pause it if necessary.", messages=waiting_count,
                site=site,
            )  # fmt: skip


def _check_complaints(state: ConsoleState) -> Iterator[Problem]:
    if (headline := state.complaints) is not None and headline.tone in ("later", "lost"):
        yield Problem(
            rule="complaints", severity=WARNING, title=headline.text.removesuffix("."), text=headline.more,
            fix="Send only to recipients who asked for this mail; the Feedback report has the rates per tag.",
        )  # fmt: skip


def _check_connection_limits(state: ConsoleState) -> Iterator[Problem]:
    gauges = state.gauges()
    for usage in gauges.connection_usage() if gauges is not None else ():
        if usage.used >= CONNECTION_USAGE_THRESHOLD * usage.limit:
            yield Problem(
                rule=usage.key, severity=WARNING,
                title=f"{usage.used:,} of {pluralize(usage.limit, 'connection is', 'connections are')} in use",
                text="At the limit, new clients are rejected and deliveries are delayed.", fix=f"Raise {usage.key}.",
            )  # fmt: skip


def _check_disk_growth(state: ConsoleState) -> Iterator[Problem]:
    seconds_until_full = state.resources.disk_full_s
    if seconds_until_full is not None and seconds_until_full < DISK_WARNING_S:
        yield Problem(
            rule="disk", severity=WARNING, title=f"The disk will be full in {format_duration(seconds_until_full)}",
            text=f"Estimated from the recent growth of {state.settings.process.data_directory}.",
            fix="Free up space or enlarge the disk.",
        )  # fmt: skip
