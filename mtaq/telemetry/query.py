"""The event filter syntax of the console, ``mtaq tail`` and ``mtaq trace``.

Example: ``to:ann@example.com event:deferred -site:google``. Plain-text words must all match. For other terms, those of
the same kind are ORed, different kinds are ANDed, and ``-`` negates. The kind of a bare term is inferred. Only an
invalid time, code or event name, or a query that is too long, raises ``QueryError``.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime, timedelta
from difflib import get_close_matches
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

import idna

from mtaq.model.ip import is_ip
from mtaq.telemetry.event_types import EVENTS
from mtaq.telemetry.status_text import event_time

FILTERS: dict[str, str] = {
    "to": "recipient address, or part of one",
    "from": "sender address, or part of one; `from:<>` for bounces",
    "subject": "part of the subject",
    "site": "site or MX hostname, or part of one",
    "tag": "message tag",
    "user": "the SMTP AUTH user or API caller that submitted the message",
    "event": "event name: `deferred` or `delivery.deferred`",
    "code": "reply code, enhanced status code or prefix: `451`, `4xx`, `5.7`",
    "since": "start time: `2h`, `7d`, `14:00`, `2026-12-15`",
    "until": "end time, as for `since`; a date includes that whole day",
    "id": "message, copy, transaction or session ID",
    "message-id": "the `Message-ID` header",
}
"""Each filter name with its help text."""

TIME_FILTERS = ("since", "until")

#: SQLite rejects expressions with 1,000 operands, and very long patterns.
MAX_TERMS = 900
MAX_TERM_LENGTH = 2000

Record = Mapping[str, Any]

_TOKEN = re.compile(r'(-?)(?:([A-Za-z]+(?:-[A-Za-z]+)?):)?(?:"([^"]*)"?|(\S+))')
#: The space in a pasted header line.
_SPACE_AFTER_HEADER_NAME = re.compile(r"(?<=\bmessage-id:)\s+|(?<=\bsubject:)\s+", re.IGNORECASE)
#: An address in a space-separated list. A quoted local part may contain spaces.
_LISTED_ADDRESS = re.compile(r'"(?:[^"\\]|\\.)*"\S*|\S+')
#: An address with a display name, as copied from a mail client.
_NAME_ADDR = re.compile(r"""\s*(?:[^<>@:]*|"[^<>"]*"\s*)<([^<>\s@]+@[^<>\s@]+)>[\s,;]*""")
_AGE = re.compile(r"([0-9]{1,6})\s*(s|m|h|d|w)", re.ASCII)
_AGE_UNITS = {"s": "seconds", "m": "minutes", "h": "hours", "d": "days", "w": "weeks"}
_CODE = re.compile(r"[245](?:[0-9x]{0,2}|\.[0-9]{1,3}(?:\.[0-9]{1,3})?)", re.ASCII)
_ID = re.compile(r"[^@\s]+\.[0-9]+|[A-Za-z0-9-]+\.[0-9a-v]{26}", re.ASCII)
#: Event names and their components, plus ``waiting`` for messages without a final result.
_EVENT_SEARCH_TERMS = {"waiting", *(word for event in EVENTS for word in (event.name, *event.name.split(".")))}
_EVENT_ALIASES = {
    "bounced": "failed",
    "rejected": "refused",
    "held": "parked",
    "queued": "waiting",
    "sent": "delivered",
}
_WAITING_EVENTS = ("message.accepted", "message.injected", "delivery.deferred", "delivery.parked")
#: The fields searched by free-text terms.
_TEXT_FIELDS = (
    "subject", "forward_path", "reverse_path", "site", "mx_host", "tags", "reply_text", "reason", "event", "user",
    "helo",
)  # fmt: skip
_IP_FIELDS = ("peer_ip", "remote_ip", "egress_source", "local_ip")


class QueryError(ValueError):
    """An invalid query term."""


class Term(NamedTuple):
    """One term of a query.

    Attributes:
        kind: A key of ``FILTERS``, ``ip``, ``text``, or ``address`` (sender, recipient or an ID containing ``@``).
        value: The lowercase value.
        negated: Whether matching events are excluded.
    """

    kind: str
    value: str
    negated: bool = False

    def __str__(self) -> str:
        can_omit_quotes = (
            self.value
            and not re.search(r"\s", self.value)
            and (self.kind != "text" or _infer_kind(self.value) == "text")
        )
        value = self.value if can_omit_quotes else f'"{self.value}"'
        return f"{'-' if self.negated else ''}{f'{self.kind}:' if self.kind in FILTERS else ''}{value}"


class Query:
    """A parsed query.

    Attributes:
        terms: All terms in order, including ``since:``.
        since: The earliest event time, or ``None`` for no limit.
        until: The time before which events must have happened, or ``None`` for no limit.
    """

    def __init__(
        self, terms: tuple[Term, ...] = (), since: datetime | None = None, until: datetime | None = None
    ) -> None:
        self.terms = terms
        self.since = since
        self.until = until
        self._required_terms = [
            (_MATCHERS[group[0].kind], [term.value for term in group]) for group in group_terms(terms)
        ]
        self._negated_terms = [(_MATCHERS[term.kind], term.value) for term in terms if term.negated]

    def __str__(self) -> str:
        return " ".join(map(str, self.terms))

    def matches(self, record: Record) -> bool:
        """Return whether a log record matches the query."""
        if self.since is not None and event_time(record) < self.since:
            return False
        if self.until is not None and event_time(record) >= self.until:
            return False
        for matches, values in self._required_terms:
            if not any(matches(record, value) for value in values):
                return False
        return not any(matches(record, value) for matches, value in self._negated_terms)


def group_terms(terms: Iterable[Term]) -> list[list[Term]]:
    """Group the terms so that groups are ANDed and the terms in a group are ORed. Skips times and negated terms."""
    groups: dict[object, list[Term]] = {}
    for term in terms:
        if not term.negated and term.kind not in TIME_FILTERS:
            groups.setdefault(term if term.kind in ("text", "subject") else term.kind, []).append(term)
    return list(groups.values())


def fold_case(text: str) -> str:
    """Normalize *text* for comparisons that ignore case and Unicode composition."""
    return text.lower() if text.isascii() else unicodedata.normalize("NFKC", text).casefold()


def split_recipients(record: Record) -> list[str]:
    """Return the addresses in an event's ``forward_path``."""
    text = str(record.get("forward_path") or "")
    return _LISTED_ADDRESS.findall(text) if '"' in text else text.split()


def parse_query(text: str, *, now: datetime) -> Query:
    """Parse a query.

    Args:
        now: The timezone-aware reference for relative times.

    Raises:
        QueryError: A time, code or event name is invalid, a time is negated, or the query is too long.
    """
    terms: list[Term] = []
    time_bounds: dict[str, datetime] = {}
    if (name_addr := _NAME_ADDR.fullmatch(text)) is not None:
        text = name_addr[1]
    for match in _TOKEN.finditer(_SPACE_AFTER_HEADER_NAME.sub("", text)):
        minus_sign, kind, quoted_value, unquoted_value = match.groups()
        value = (unquoted_value if quoted_value is None else quoted_value).lower()
        if len(terms) == MAX_TERMS:
            raise QueryError(f"A search can have at most {MAX_TERMS} terms. Split it into several")
        if len(value) > MAX_TERM_LENGTH:
            raise QueryError(f"A search term can have at most {MAX_TERM_LENGTH} characters")
        kind = kind and kind.lower()
        if kind is not None and kind not in FILTERS:  # such as "re: invoice" or a URL
            kind, value = None, f"{kind}:{value}"
        if kind == "message-id":
            value = value.strip("<>")
        elif kind == "event":
            value = _EVENT_ALIASES.get(value, value)
        elif "@" in value and quoted_value is None and kind != "user":  # strip punctuation around a pasted address
            value = _normalize_address(value.removeprefix("mailto:").strip("<>,;"))
        if kind is None:
            kind = "text" if quoted_value is not None else _infer_kind(value)
        elif kind == "code" and not _CODE.fullmatch(value):
            raise QueryError(f"{match[0]} is not a reply code. Try code:451, code:4xx or code:5.7.1")
        elif kind == "event" and value not in _EVENT_SEARCH_TERMS:
            suggestion = next(iter(get_close_matches(value, sorted(_EVENT_SEARCH_TERMS), n=1)), "deferred")
            raise QueryError(f"{match[0]} is not a known event. Try {minus_sign}event:{suggestion}")
        elif kind in TIME_FILTERS:
            if minus_sign:
                opposite_kind = "until" if kind == "since" else "since"
                raise QueryError(f"{match[0]} is not valid: {kind} cannot be negated. Try {opposite_kind}:{value}")
            time_bounds[kind] = _parse_time(kind, value, now, match[0])
        if value or kind in ("from", "to"):
            terms.append(Term(kind, value, bool(minus_sign)))
    return Query(tuple(terms), **time_bounds)


def _normalize_address(address: str) -> str:
    """Convert an ``xn--`` domain to U-labels, the form used in the history."""
    name, at_sign, domain = address.rpartition("@")
    try:
        return f"{name}{at_sign}{idna.decode(domain)}" if "xn--" in domain else address
    except ValueError:  # includes idna.IDNAError
        return address


def _infer_kind(value: str) -> str:
    if "@" in value:
        return "address"
    if is_ip(value):
        return "ip"
    return "id" if _ID.fullmatch(value) else "text"


def _parse_time(kind: str, value: str, now: datetime, token: str) -> datetime:
    if age_match := _AGE.fullmatch(value):
        try:
            return now - timedelta(**{_AGE_UNITS[age_match[2]]: int(age_match[1])})
        except OverflowError:
            return datetime.min.replace(tzinfo=UTC)
    try:
        if re.fullmatch(r"[0-9]{1,2}:[0-9]{2}", value, re.ASCII):
            hour, minute = map(int, value.split(":"))
            timestamp = now.astimezone(UTC).replace(hour=hour, minute=minute, second=0, microsecond=0)
            return timestamp if timestamp <= now else timestamp - timedelta(days=1)
        timestamp = datetime.fromisoformat(value.upper())
        if kind == "until" and len(value) <= len("2026-12-15"):
            timestamp += timedelta(days=1, microseconds=-1)
    except (ValueError, OverflowError):
        message = f"{token} is not a time. Try {kind}:2h, {kind}:7d, {kind}:14:00 or {kind}:2026-12-15 (UTC)"
        raise QueryError(message) from None
    return timestamp if timestamp.tzinfo is not None else timestamp.replace(tzinfo=UTC)


# Matchers, one per filter.


def matches_address(value: str, pattern: str) -> bool:
    """Match an address exactly, by substring, by ``@domain`` or with ``*`` wildcards."""
    value = value.lower()
    if "*" in pattern:
        return fnmatchcase(value, pattern.replace("[", "[[]"))
    if pattern.startswith("@"):
        return value.endswith(pattern)
    return value == pattern if "@" in pattern[:-1] else pattern in value


def _match_to(record: Record, pattern: str) -> bool:
    return any(matches_address(value, pattern) for value in split_recipients(record))


def _match_from(record: Record, pattern: str) -> bool:
    value = record.get("reverse_path")
    if value is None:
        return False
    return value == "" if pattern in ("<>", "") else matches_address(str(value), pattern)


def _match_site(record: Record, pattern: str) -> bool:
    return pattern in str(record.get("site") or "").lower() or pattern in str(record.get("mx_host") or "").lower()


def _match_tag(record: Record, pattern: str) -> bool:
    return fold_case(pattern) in fold_case(str(record.get("tags") or "")).split(",")


def _match_user(record: Record, pattern: str) -> bool:
    is_operator = record.get("event") in ("message.cancelled", "message.purged", "message.released")
    return not is_operator and fold_case(str(record.get("user") or "")) == fold_case(pattern)


def _match_event(record: Record, pattern: str) -> bool:
    name = str(record.get("event"))
    return pattern == name or pattern in name.split(".") or (pattern == "waiting" and name in _WAITING_EVENTS)


def _match_code(record: Record, pattern: str) -> bool:
    if "." in pattern:
        return f"{record.get('enhanced_code')}.".startswith(f"{pattern}.")
    return str(record.get("reply_code")).startswith(pattern.rstrip("x"))


def _match_id(record: Record, pattern: str) -> bool:
    """Match an ID. Inbound events carry the transaction ID, and delivery events the per-recipient ID."""
    value = str(record.get("message_id") or "").lower()
    if value and (value == pattern or value.startswith(f"{pattern}.") or pattern.startswith(f"{value}.")):
        return True
    return any(str(record.get(name) or "").lower() == pattern for name in ("copy_id", "session_id", "header_id"))


def _match_header_id(record: Record, pattern: str) -> bool:
    return str(record.get("header_id") or "").lower() == pattern


def _match_text(record: Record, pattern: str) -> bool:
    if str(record.get("message_id") or "").lower() == pattern:
        return True
    pattern = fold_case(pattern)
    return any(pattern in fold_case(str(record[name])) for name in _TEXT_FIELDS if record.get(name))


_MATCHERS: dict[str, Callable[[Record, str], bool]] = {
    "to": _match_to,
    "from": _match_from,
    "site": _match_site,
    "tag": _match_tag,
    "user": _match_user,
    "event": _match_event,
    "code": _match_code,
    "id": _match_id,
    "message-id": _match_header_id,
    "subject": lambda record, value: fold_case(value) in fold_case(str(record.get("subject") or "")),
    "address": lambda record, value: _match_to(record, value) or _match_from(record, value) or _match_id(record, value),
    "ip": lambda record, value: any(record.get(name) == value for name in _IP_FIELDS),
    "text": _match_text,
}
