"""Health checks for queues without a consumer, and for paused or throttled mail."""

from __future__ import annotations

import math
from collections.abc import Iterator
from datetime import UTC, datetime

from mtaq.admin.diagnostics.finding import ERROR, WARNING
from mtaq.admin.diagnostics.health.observation import Observation
from mtaq.admin.diagnostics.health.problem import Problem, count_messages
from mtaq.admin.diagnostics.health.set_aside import MAX_SAMPLED
from mtaq.broker.setup import get_limited_queues, get_result_queue_names
from mtaq.rules.rule import Rule
from mtaq.rules.scopes import Scope
from mtaq.rules.types.pause import Pause
from mtaq.rules.types.route import DEFAULT_ROUTE
from mtaq.rules.types.throttle import Throttle

#: Reading results is optional, so a result queue without consumers is a problem only from this size.
MAX_UNREAD_RESULTS = 1000
#: A queue that is this far over ``results-limit`` is not merely waiting for the next trim.
MAX_UNTRIMMED_RESULTS = 200_000
MAX_THROTTLES = 5
#: The connection limit has normally recovered this long after the last backoff.
BACKOFF_TTL_S = 300


def check_outbox(observation: Observation) -> Iterator[Problem]:
    """Report queued mail that no delivery worker, on any host, is consuming."""
    outbox, queued_count = observation.settings.queues.rabbitmq_outbox, observation.queued
    depth = observation.queues.depths.get(outbox)
    has_worker = any(worker.role == "deliver" for worker in observation.processes.workers)  # it has its own checks
    if depth is not None and queued_count and not depth.consumers and not has_worker:
        yield Problem(
            rule="outbox", severity=ERROR, title="No delivery worker is running",
            text=f"{count_messages(queued_count)} waiting in {outbox}.",
            fix="Start `mtaq run` or `mtaq deliver`, or the container that runs it.", messages=queued_count,
        )  # fmt: skip


def check_dead_letters(observation: Observation) -> Iterator[Problem]:
    """Report dead letters, and the held mail in the same queue."""
    queue = observation.settings.queues.rabbitmq_dead
    if (depth := observation.queues.depths.get(queue)) is None:
        return
    held_count = min(observation.set_aside.held, depth.ready)
    if held_count < min(depth.ready, MAX_SAMPLED):
        dead_count = depth.ready - held_count
        yield Problem(
            rule="dead", severity=WARNING, title=f"{count_messages(dead_count)} in the dead-letter queue",
            text="Dead letters are not retried. Senders who get bounces are notified after max-delivertime.",
            fix=f"See why with `mtaq queue peek {queue}`, fix the cause, and run `mtaq requeue`.", messages=dead_count,
        )  # fmt: skip
    if held_count:
        lower_bound = "At least " if depth.ready > MAX_SAMPLED else ""
        yield Problem(
            rule="held", severity=WARNING, title=f"{lower_bound}{count_messages(held_count)} held for approval",
            fix="See why with `mtaq release --list`, and release or reject each one.", messages=held_count,
        )  # fmt: skip


def check_unread_queues(observation: Observation) -> Iterator[Problem]:
    """Report local mail or results that pile up without a consumer."""
    queue_settings, depths = observation.settings.queues, observation.queues.depths
    yield from _check_results_limit(observation)
    thresholds = dict.fromkeys(get_result_queue_names(observation.settings), MAX_UNREAD_RESULTS)
    for name in get_limited_queues(observation.settings):
        thresholds[name] = (queue_settings.results_limit or 0) + MAX_UNTRIMMED_RESULTS
    if queue_settings.rabbitmq_local:
        thresholds[queue_settings.rabbitmq_local] = 1
    for name, threshold in thresholds.items():
        if name in (
            queue_settings.rabbitmq_inbox,
            queue_settings.rabbitmq_outbox,
            queue_settings.rabbitmq_dead,
        ):
            continue
        if (depth := depths.get(name)) is not None and not depth.consumers and depth.ready >= threshold:
            fix = (
                f"Start its consumer. To filter and deliver mail, run `mtaq script FILE --queue {name} --deliver`; "
                "without --deliver, returning from the script deletes the message."
            )
            if name != queue_settings.rabbitmq_local:
                alternative = "set results-limit" if queue_settings.results_limit is None else "move other mail out"
                fix = f"Start its consumer, or {alternative} and run `mtaq queue purge {name}`."
            yield Problem(
                rule=f"unread {name}", severity=WARNING, title=f"The queue {name} has no consumer",
                text=f"{count_messages(depth.ready)} waiting in it.", fix=fix, messages=depth.ready,
            )  # fmt: skip


def _check_results_limit(observation: Observation) -> Iterator[Problem]:
    """Report the queues that are not trimmed, because they have never been within ``results-limit``."""
    settings, limit, trim_limits = (
        observation.settings,
        observation.settings.queues.results_limit,
        observation.trim_limits,
    )
    if limit is None or trim_limits is None:
        return
    for name in get_limited_queues(settings):
        depth = observation.queues.depths.get(name)
        if depth is None or depth.consumers or depth.ready <= limit or trim_limits.get(name, math.inf) <= limit:
            continue
        # The margin leaves room for the entries that arrive before the next check.
        fix = f"Consume it, or delete the oldest with `mtaq queue purge {name} --limit {depth.ready - limit // 2}`."
        if name == settings.queues.rabbitmq_dead:
            fix = f"Requeue dead letters, or delete old ones with `mtaq queue purge {name} --older-than 30d`."
        yield Problem(
            rule=f"results-limit {name}", severity=WARNING, title=f"The queue {name} is over results-limit",
            text=f"{count_messages(depth.ready)} waiting in it. The limit of {limit:,} deletes nothing until the queue "
            "has been within it once.",
            fix=fix, messages=depth.ready,
        )  # fmt: skip


def check_pauses(observation: Observation) -> Iterator[Problem]:
    """Report every pause, even if it affects little or no mail."""
    pauses = [rule for rule in observation.rules.get("pauses", ()) if isinstance(rule, Pause)]
    for pause in filter(_is_route_pause, pauses):
        yield _describe_route_pause(pause, observation.now)
    pauses = [pause for pause in pauses if not _is_route_pause(pause)]
    if not pauses:
        return
    global_pause = next((active_pause for active_pause in pauses if describe_pause(active_pause) == "all mail"), None)
    since = min(active_pause.created_at for active_pause in pauses).timestamp()
    if global_pause is None and len(pauses) > 1:
        paused_mail_text = "; ".join(sorted(map(describe_pause, pauses))[:3]) + (
            "; and more" if len(pauses) > 3 else ""
        )
        yield Problem(
            rule="pauses", severity=WARNING, title=f"{len(pauses)} pauses are active",
            text=f"They hold {paused_mail_text}.",
            fix="List them with `mtaq pause list`, and end one with `mtaq resume ID`.", since=since,
        )  # fmt: skip
        return
    pause = global_pause or pauses[0]
    origin = "automatically" if pause.automatic else "by an operator"
    text = f"Paused {origin}{_describe_expiry_and_reason(pause, observation.now)}"
    queued_count = (observation.queued or 0) if global_pause else 0
    yield Problem(
        rule="pauses", severity=ERROR if global_pause else WARNING,
        title="All delivery is paused" if global_pause else f"Delivery of {describe_pause(pause)} is paused",
        text=f"{text} {count_messages(queued_count)} waiting." if queued_count else text,
        fix=f"Resume delivery with `mtaq resume {pause.id}`.", messages=queued_count,
        since=pause.created_at.timestamp(), pause_id=pause.id,
    )  # fmt: skip


def _is_route_pause(pause: Pause) -> bool:
    return pause.automatic and pause.route is not None


def _describe_route_pause(pause: Pause, now: float) -> Problem:
    """Describe a route that mtaq has paused because the smarthost rejected its credentials or its account."""
    if "quota is exhausted" in pause.reason:
        cause, fix = "its quota is exhausted", "Wait for the provider's quota to reset, or have it raised."
    elif "login was rejected" not in pause.reason:
        cause = "the smarthost rejects its mail"
        fix = "Resolve the reply with the provider; to bounce the mail instead, use `mtaq response add --action fail`."
    elif pause.route != DEFAULT_ROUTE:
        cause = "authentication failed"
        fix = f"Correct the credentials of the route; see `mtaq route show {pause.route}`."
    else:
        cause = "authentication failed"
        fix = "Correct smarthost-username and smarthost-password, or the OAuth2 keys, and run `mtaq reload`."
    senders = "" if pause.sender is None else f" for {pause.sender or 'the null sender'}"
    return Problem(
        rule=f"route {pause.route}{senders}", severity=ERROR, title=f"Route {pause.route} is paused{senders}: {cause}",
        text=f"Mail is held{_describe_expiry_and_reason(pause, now)}",
        fix=f"{fix} mtaq tests the route again when the pause ends. Then retry deferred mail with `mtaq flush --all`.",
        since=pause.created_at.timestamp(), site=pause.scope.site or "", pause_id=pause.id,
    )  # fmt: skip


def describe_pause(pause: Pause) -> str:
    """Describe the mail that *pause* applies to, such as “all mail” or “mail to example.com tagged spring”."""
    conditions = _describe_scope(pause.scope)
    if pause.sender_domain is not None:
        conditions.append(f"from senders at {pause.sender_domain}" if pause.sender_domain else "from the null sender")
    if pause.route is not None:
        conditions.append(f"on route {pause.route}")
    if pause.tag is not None:
        conditions.append(f"tagged {pause.tag}")
    return " ".join(["mail", *conditions]) if conditions else "all mail"


def _describe_scope(scope: Scope) -> list[str]:
    parts = {"to": scope.domain or scope.site, "from": scope.source, "from the pool": scope.pool}
    return [f"{label} {value}" for label, value in parts.items() if value]


def _describe_expiry_and_reason(rule: Rule, now: float) -> str:
    """Describe the expiry and the reason of *rule*, as the end of a sentence."""
    expiry_text = ""
    if rule.expires_at is not None:
        expires_at = rule.expires_at.astimezone(UTC)
        is_today = expires_at.date() == datetime.fromtimestamp(now, UTC).date()
        expiry_text = f" until {expires_at:%H:%M} UTC" if is_today else f" until {expires_at:%Y-%m-%d %H:%M} UTC"
    return f"{expiry_text}: “{rule.reason}”." if rule.reason else f"{expiry_text}."


def check_backoff(observation: Observation) -> Iterator[Problem]:
    """Report the sites whose replies have recently made mtaq reduce its connections."""
    incidents_by_site = {
        incident.subject: incident
        for incident in sorted(observation.processes.incidents, key=lambda incident: incident.at)
        if incident.event == "delivery.backoff" and observation.now - incident.at < BACKOFF_TTL_S
    }
    for site, incident in list(incidents_by_site.items())[-MAX_THROTTLES:]:
        reply = " ".join(filter(None, map(incident.fields.get, ("reply_code", "reply_text"))))
        yield Problem(
            rule=f"backoff {site}", severity=WARNING, title=f"Backing off from {site.partition(',')[0]}",
            text=f"mtaq reduced its connections after the reply “{reply}”, and restores them gradually.",
            fix="If this recurs, set a lower limit with `mtaq throttle add`.", since=incident.at, site=site,
        )  # fmt: skip


def check_flood_throttles(observation: Observation) -> Iterator[Problem]:
    """Report the throttles that were added automatically by flood pattern rules."""
    throttles = [rule for rule in observation.rules.get("throttles", ()) if isinstance(rule, Throttle)]
    for throttle in [flood_throttle for flood_throttle in throttles if flood_throttle.automatic][:MAX_THROTTLES]:
        yield Problem(
            rule=f"flood {throttle.scope.site or throttle.id}", severity=WARNING,
            title=" ".join(["Mail", *_describe_scope(throttle.scope), "is throttled"]),
            text=f"Throttled by a flood pattern{_describe_expiry_and_reason(throttle, observation.now)}",
            fix="If this recurs, set a lower limit with `mtaq throttle add`.", since=throttle.created_at.timestamp(),
        )  # fmt: skip
