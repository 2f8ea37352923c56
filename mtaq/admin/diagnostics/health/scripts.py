"""Health checks for consumer scripts that are stopped, failing, hung or too slow."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from mtaq.admin.diagnostics.finding import ERROR, WARNING
from mtaq.admin.diagnostics.health.observation import Observation
from mtaq.admin.diagnostics.health.problem import Problem, count_messages
from mtaq.admin.diagnostics.health.recent_mail import RecentMail
from mtaq.broker.setup import get_script_queue_names
from mtaq.model.identity import recipient_id
from mtaq.model.queue_message import OldestMessage, QueueDepth
from mtaq.model.times import humanize_duration

#: A script is behind when a message has waited this long for its acknowledgement.
MAX_INBOX_AGE_S = 60
#: A count may be this old, so it can include messages that have been attempted since.
_MAX_COUNT_AGE_S = 15
_MAX_ID_CHARS = 100


def check_scripts(observation: Observation) -> Iterator[Problem]:
    """Report an inbox without a consumer, and any script that leaves received mail waiting."""
    inbox = observation.settings.queues.rabbitmq_inbox
    for queue in sorted(get_script_queue_names(observation.settings)):
        depth = observation.queues.depths.get(queue)
        if depth is None or not depth.queued:
            continue
        oldest = _find_oldest(observation.mail, queue, depth, observation.now)
        text = _describe_backlog(queue, depth, oldest, observation.now)
        if depth.ready and not depth.consumers:
            if queue == inbox:  # check_unread_queues covers the others
                yield Problem(
                    rule="inbox", severity=ERROR, title="No consumer script is reading the inbox", text=text,
                    fix="Start your consumer script, or check its log for errors.", messages=depth.queued,
                )  # fmt: skip
        elif (oldest is not None and observation.now - oldest.queued_at > MAX_INBOX_AGE_S) or (
            not depth.knows_oldest and _exceeds_arrival_rate(observation.mail, queue, depth.queued, observation.now)
        ):
            yield Problem(
                rule="inbox" if queue == inbox else f"inbox {queue}", severity=WARNING,
                title="Your script is falling behind" if queue == inbox else f"The script on {queue} is falling behind",
                text=text, fix="Check whether the script hangs, or run more copies of it.", messages=depth.queued,
            )  # fmt: skip


def check_script_errors(observation: Observation) -> Iterator[Problem]:
    """Report the messages that ``mtaq script`` is retrying after an exception."""
    for failures in observation.set_aside.failures:
        exception = f" One failed with: {failures.exception}" if failures.exception else ""
        yield Problem(
            rule=f"script-errors {failures.queue}", severity=WARNING,
            title=f"The script on {failures.queue} is raising exceptions",
            text=f"{count_messages(failures.messages)} waiting for another try.{exception}",
            fix="Find the traceback in the script's log and fix the cause; `mtaq flush --all` then retries at once.",
            messages=failures.messages, since=failures.since,
        )  # fmt: skip


def _find_oldest(mail: RecentMail, queue: str, depth: QueueDepth, now: float) -> OldestMessage | None:
    """Return the oldest message that is known or, failing that, inferred from the history."""
    if depth.knows_oldest or (depth.oldest is not None and now - depth.oldest.queued_at > MAX_INBOX_AGE_S):
        return depth.oldest
    # The queue holds the latest arrivals, apart from those that have reached delivery.
    attempted_ids = {attempt.message_id for attempt in mail.attempts if attempt.at < now - _MAX_COUNT_AGE_S}
    candidates = list(
        islice((each for each in _iter_arrivals(mail, queue) if each.id not in attempted_ids), depth.queued)
    )
    if not candidates:
        return depth.oldest
    return candidates[-1] if len(candidates) == depth.queued else OldestMessage("", candidates[-1].queued_at)


def _iter_arrivals(mail: RecentMail, queue: str) -> Iterator[OldestMessage]:
    """Yield the messages that entered *queue*, newest first."""
    for arrival in reversed(mail.arrivals):
        if queue in arrival.queues:
            for number in range(arrival.recipients, 0, -1):
                yield OldestMessage(
                    recipient_id(arrival.id, number) if arrival.is_transaction else arrival.id, arrival.at
                )


def _exceeds_arrival_rate(mail: RecentMail, queue: str, count: int, now: float) -> bool:
    """Return whether *count* is more than a minute's mail, on a relay so busy that only the last seconds were read."""
    if mail.arrivals_since <= now - MAX_INBOX_AGE_S:
        return False
    recent_count = sum(
        arrival.recipients for arrival in mail.arrivals if queue in arrival.queues and arrival.at >= mail.arrivals_since
    )
    return count * max(now - mail.arrivals_since, 1.0) > recent_count * MAX_INBOX_AGE_S > 0


def _describe_backlog(queue: str, depth: QueueDepth, oldest: OldestMessage | None, now: float) -> str:
    text = f"{count_messages(depth.queued)} waiting in {queue}"
    if depth.unacked:
        text += f", including {depth.unacked:,} that the script has not acknowledged"
    if oldest is None or not oldest.id:
        return f"{text}."
    name = oldest.id[:_MAX_ID_CHARS] if oldest is depth.oldest else f"probably {oldest.id[:_MAX_ID_CHARS]}"
    return f"{text}. The oldest, {name}, has waited for {humanize_duration(max(now - oldest.queued_at, 0))}."
