# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Every AMQP header that mtaq sets: its name, type and meaning, and the transitions that it survives.

Code that republishes a message starts from ``Transition.keep_headers`` and adds its own. Any program can publish to the
queues, so a header may have a value of any type. ``scripts/dev/generate`` copies the table to
docs/develop/amqp-headers.md.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any, ClassVar, Final, NamedTuple

from mtaq.model.times import format_time, parse_time

Headers = Mapping[str, str | int | bool]
HeaderDict = dict[str, str | int | bool]

#: All headers by name, and all transitions. Creating one adds it.
HEADERS: Final[dict[str, Header]] = {}
TRANSITIONS: Final[list[Transition]] = []

#: How the ``reason`` of a dead-lettered DSN begins.
UNDELIVERABLE_BOUNCE_PREFIX: Final = "undeliverable bounce:"

#: The values of ``EXPIRY_HEADER``.
BOUNCED: Final = "bounced"
NOT_BOUNCED: Final = "not bounced"

_HELD: Final = "9999-01-01 00:00:00"
_BOUNCE_SUFFIX: Final = " bounce"
_RETURNED_RESULT_PREFIX: Final = "this is the result of"


class Transition:
    """One way in which a queue message leads to another.

    Args:
        keeps_foreign: Whether headers that are not in the table survive, such as a publisher's own.
    """

    def __init__(self, name: str, meaning: str, *, keeps_foreign: bool = False) -> None:
        self.name = name
        self.meaning = meaning
        self.keeps_foreign = keeps_foreign
        TRANSITIONS.append(self)

    def keep_headers(self, headers: Mapping[str, Any]) -> HeaderDict:
        """Return the headers that survive this transition."""
        kept: dict[str, Any] = {}
        for name, value in headers.items():
            header = HEADERS.get(name)
            if self.keeps_foreign if header is None else self in header.survives:
                kept[name] = value
        return kept


class Header:
    """A row of the table. Each subclass has a ``read`` for its type, and a ``write`` that returns headers to add."""

    type_name: ClassVar[str] = "string"

    def __init__(self, name: str, survives: set[Transition], meaning: str) -> None:
        self.name = name
        self.survives = survives
        self.meaning = meaning
        HEADERS[name] = self

    def is_in(self, headers: Mapping[str, Any]) -> bool:
        """Return whether the header is present, with any value."""
        return self.name in headers


class TextHeader(Header):
    """A string. Values of other types are converted."""

    def read(self, headers: Mapping[str, Any]) -> str:
        """Return the value; empty if it is absent."""
        return str(headers.get(self.name, ""))

    def read_or(self, headers: Mapping[str, Any], default: str) -> str:
        """Return the value, or *default* if it is absent, empty, zero or false."""
        return str(headers.get(self.name) or default)

    def write(self, value: str | None) -> HeaderDict:
        """Return the header; nothing for ``None``."""
        return {} if value is None else {self.name: value}


class IntHeader(Header):
    """An integer."""

    type_name: ClassVar[str] = "integer"

    def read(self, headers: Mapping[str, Any]) -> int | None:
        """Return the value; ``None`` if it is absent or has another type."""
        value = headers.get(self.name)
        return value if isinstance(value, int) else None

    def write(self, value: int) -> HeaderDict:
        """Return the header."""
        return {self.name: value}


class FlagHeader(Header):
    """A boolean that is omitted when false."""

    type_name: ClassVar[str] = "boolean"

    def read(self, headers: Mapping[str, Any]) -> bool:
        """Return whether it has a value other than empty, zero or false."""
        return bool(headers.get(self.name))

    def is_true(self, headers: Mapping[str, Any]) -> bool:
        """Like ``read``, but a value of another type does not count."""
        return headers.get(self.name) is True

    def write(self, is_set: bool = True) -> HeaderDict:
        """Return the header; nothing if the flag is not set."""
        return {self.name: True} if is_set else {}


class TimeHeader(Header):
    """A time in UTC, formatted as in the JSON."""

    type_name: ClassVar[str] = "time"

    def read(self, headers: Mapping[str, Any]) -> datetime:
        """Return the time; raise ``ValueError`` if it is absent or malformed."""
        return parse_time(str(headers.get(self.name, "")))

    def read_text(self, headers: Mapping[str, Any]) -> str:
        """Return the time without parsing it; empty if it is absent."""
        return str(headers.get(self.name) or "")

    def write(self, value: datetime | None) -> HeaderDict:
        """Return the header; nothing for ``None``."""
        return {} if value is None else {self.name: format_time(value)}


class GraceHeader(TimeHeader):
    """The end of a grace period, or a mark for held mail, whose grace period has not started."""

    def is_held(self, headers: Mapping[str, Any]) -> bool:
        """Return whether an operator's pause held the message when it was parked."""
        return headers.get(self.name) == _HELD

    def read_end(self, headers: Mapping[str, Any]) -> datetime | None:
        """Return the end of the grace period if one has started; raise ``ValueError`` if it is malformed."""
        return self.read(headers) if self.is_in(headers) and not self.is_held(headers) else None

    def write_held(self, is_held: bool) -> HeaderDict:
        """Return the mark; nothing if the message is not held."""
        return {self.name: _HELD} if is_held else {}


class CancellationMark(NamedTuple):
    """The ID of a cancellation, and whether the sender gets a bounce."""

    id: str
    bounce: bool


class CancellationHeader(Header):
    """A ``CancellationMark``."""

    def read(self, headers: Mapping[str, Any]) -> CancellationMark | None:
        """Return the mark; ``None`` if the header is absent or has another type."""
        text = headers.get(self.name)
        if not isinstance(text, str):
            return None
        return CancellationMark(text.removesuffix(_BOUNCE_SUFFIX), text.endswith(_BOUNCE_SUFFIX))

    def write(self, mark: CancellationMark) -> HeaderDict:
        """Return the header."""
        return {self.name: mark.id + (_BOUNCE_SUFFIX if mark.bounce else "")}


DELAY: Final = Transition("delay", "Delivery delays a message that is not due yet, or that another process has claimed")
PARK: Final = Transition("park", "Delivery parks a message that is paused, throttled or waiting for a resource")
REROUTE: Final = Transition("reroute", "Delivery passes a message to the cluster host that has its source IP")
RETRY: Final = Transition("retry", "Delivery publishes the retry of a deferred message")
RESULT: Final = Transition("result", "Delivery publishes a result or a DSN, or dead-letters an undeliverable bounce")
DEAD_LETTER: Final = Transition("dead letter", "Delivery dead-letters a message unchanged")
FORWARD: Final = Transition("forward", "A script publishes a copy")
SCRIPT_ERROR: Final = Transition("script error", "A script retries or dead-letters a message")
SCRIPT_WAIT: Final = Transition("script wait", "A script republishes a retry that is not due yet")
ISOLATE: Final = Transition(
    "isolate", "A script republishes or dead-letters a message that may have killed it", keeps_foreign=True
)
SCAN: Final = Transition("scan", "A queue scan moves, flushes, cancels or renews a message", keeps_foreign=True)
REQUEUE: Final = Transition("requeue", "An operator requeues or resends a dead letter", keeps_foreign=True)
IMPORT: Final = Transition("import", "`mtaq queue import` publishes an exported message", keeps_foreign=True)

#: The transitions that drop only what they must.
_MOVES: Final = {ISOLATE, SCAN, REQUEUE, IMPORT}
#: Those after which the same message still waits for the same attempt.
_WAITS: Final = _MOVES | {DELAY, PARK, REROUTE}
#: Those that keep the parking state. ``PARK`` replaces it.
_STAYS_PARKED: Final = _WAITS - {PARK}
_SCRIPTS: Final = {FORWARD, SCRIPT_ERROR, SCRIPT_WAIT}

# fmt: off
TRACE_HEADER: Final = TextHeader(
    "traceparent", _WAITS | _SCRIPTS | {RETRY, RESULT, DEAD_LETTER}, "The W3C Trace Context")
SCRIPT_HEADER: Final = TextHeader(
    "script", _WAITS, "`<consumed>-<published>`: when scripts handled the message, in Unix milliseconds")
REDELIVERED_HEADER: Final = FlagHeader(
    "redelivered", _MOVES | {SCRIPT_WAIT}, "A possible duplicate; set on anything that a crash may publish twice")
# Unless scripts keep these two, cancelling an exported message would also cancel the copies made after its import.
IMPORT_HEADER: Final = TextHeader("imported", _WAITS | _SCRIPTS, "A random value for each run of `mtaq queue import`")
ARRIVED_HEADER: Final = IntHeader(
    "arrived", _WAITS | _SCRIPTS | {RETRY, DEAD_LETTER},
    "When the message entered mtaq, in Unix milliseconds, unless its copy ID has that time")
CANCELLED_HEADER: Final = CancellationHeader(
    "cancelled-by", _WAITS - {IMPORT}, "The cancellation that found the message in the outbox, and whether to bounce")
REPLACED_KEY_HEADER: Final = TextHeader(
    "replaced-key", _WAITS | {RETRY, DEAD_LETTER},
    "The message store key of the content that a script replaced, which is finished when this copy is")
REQUEUE_HEADER: Final = FlagHeader("forward", _WAITS - {DELAY}, "Ignore `nextattempt` until the next attempt")
OUTCOME_HEADER: Final = TextHeader(
    "outcome", _MOVES | {SCRIPT_ERROR, SCRIPT_WAIT}, "On a result: `delivered`, `deferred` or `failed`")

DEAD_REASON_HEADER: Final = TextHeader("reason", _MOVES - {REQUEUE}, "Why the message was dead-lettered")
DEAD_QUEUE_HEADER: Final = TextHeader("queue", _MOVES - {REQUEUE}, "The queue from which a script dead-lettered it")
DEAD_SINCE_HEADER: Final = IntHeader(
    "dead-since", _MOVES - {REQUEUE}, "When it was dead-lettered, in Unix milliseconds, if its expiry depends on that")
EXPIRY_HEADER: Final = TextHeader(
    "dead-expired", _WAITS | {DEAD_LETTER, SCRIPT_ERROR, SCRIPT_WAIT},
    "On an expired dead letter: `bounced`, or `not bounced` if it was cancelled or another copy was sent")

OWNER_HEADER: Final = TextHeader(
    "idempotency-owner", _WAITS | {DEAD_LETTER}, "The ID under which mail without a `message-id` has claimed its key")
EXACT_OWNER_HEADER: Final = TextHeader(
    "idempotency-exact-owner", _WAITS | {DEAD_LETTER},
    "The same, if it was parked during its first claim, so that it is not mistaken for an identical message")

PARKED_UNTIL_HEADER: Final = TimeHeader("parked-until", _STAYS_PARKED, "When the parked message is due to return")
PARKED_REASON_HEADER: Final = TextHeader("parked-reason", _STAYS_PARKED, "Why it waits, such as `throttle` or `pause`")
SITE_HEADER: Final = TextHeader("parked-site", _STAYS_PARKED, "Its site, for scans to select by; also set on a retry")
SOURCE_HEADER: Final = TextHeader("parked-source", _STAYS_PARKED, "Its source IP, if one was chosen")
ROUTE_HEADER: Final = TextHeader("parked-route", _STAYS_PARKED, "The route on which it is paused")
RESERVATION_HEADER: Final = TextHeader(
    "parked-line", _STAYS_PARKED, "The key of the rate limit schedule in which it reserved a send time, in hexadecimal")
PARK_COUNT_HEADER: Final = IntHeader("parked-times", _STAYS_PARKED, "How many times in a row a slow site was full")
SEEN_HEADER: Final = TimeHeader("parked-seen", _STAYS_PARKED, "When a delivery worker first consumed it")
GRACE_HEADER: Final = GraceHeader(
    "parked-grace", _STAYS_PARKED, "The end of its grace period after an operator's pause; the year 9999 while held")

VISITED_HEADER: Final = TextHeader("rerouted-hosts", _MOVES, "The numbers of the hosts that have had it, with commas")
BLOCKED_HEADER: Final = FlagHeader("rerouted-blocked", _MOVES, "The site rejected an IP of one of those hosts")
UNRECORDED_HEADER: Final = FlagHeader("rerouted-unrecorded", _MOVES, "The history does not have the message yet")

TRIES_HEADER: Final = IntHeader("tries", _MOVES | {SCRIPT_WAIT}, "How many times a script has failed on the message")
DUE_HEADER: Final = IntHeader("due", _MOVES | {SCRIPT_WAIT}, "When the script may try again, in Unix milliseconds")
FAILURE_HEADER: Final = TextHeader("failure", _MOVES | {SCRIPT_WAIT}, "The last exception of a `handle` function")
FAILING_SINCE_HEADER: Final = IntHeader(
    "failing-since", _MOVES - {REQUEUE, IMPORT} | {SCRIPT_WAIT},
    "When a `handle` function first failed on the message, in Unix milliseconds")
ORIGIN_HEADER: Final = TextHeader(
    "origin", _MOVES | {SCRIPT_WAIT}, "The first `message_id`; set only by mtaq 0.2, which gave each try a new one")
CRASHES_HEADER: Final = IntHeader(
    "crashes", _MOVES - {ISOLATE}, "On a suspect: how often the script has died while processing it alone")

# The RabbitMQ adapter writes these itself, and hides them from all other code. Elsewhere, `priority` is a
# publisher's own header.
PRIORITY_HEADER: Final = IntHeader("priority", _MOVES, "The message's priority, if the AMQP property has another value")
RENEWED_BY_HEADER: Final = TextHeader("x-mtaq-renewed-by", set(), "The scan that renewed the message's delivery limit")
# fmt: on


def describe_returned_result(detail: str) -> str:
    """Return the reason for dead-lettering a result that came back to the outbox. *detail* describes its delivery."""
    return f"{_RETURNED_RESULT_PREFIX} {detail}"


def is_returned_result(headers: Mapping[str, Any]) -> bool:
    """Return whether a dead letter is a result that came back to the outbox, and would be dead-lettered again."""
    return DEAD_REASON_HEADER.read(headers).startswith(_RETURNED_RESULT_PREFIX)


def has_outcome(headers: Mapping[str, Any]) -> bool:
    """Return whether a dead letter was attempted, and is kept only because no queue accepted its result or DSN."""
    return DEAD_REASON_HEADER.read(headers).partition(", but queue ")[0] in ("delivered", "deferred", "failed")
