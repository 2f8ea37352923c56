"""The event filter syntax of the console, ``mtaq tail`` and ``mtaq trace``.

Example: ``to:ann@example.com event:deferred -site:google``. Terms of the same kind are ORed, different kinds are ANDed,
and ``-`` negates. The kind of a bare term is inferred. Only an invalid time, code or event name raises ``QueryError``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from difflib import get_close_matches
from fnmatch import fnmatchcase
from ipaddress import ip_address
from typing import Any, NamedTuple

import idna

from mtaq.telemetry.vocabulary import EVENTS

WORDS: dict[str, str] = {
    "to": "recipient address, or part of one",
    "from": "sender address, or part of one; `from:<>` for bounces",
    "site": "site or MX hostname, or part of one",
    "tag": "message tag",
    "event": "event name: `deferred` or `delivery.deferred`",
    "code": "reply code, enhanced status code or prefix: `451`, `4xx`, `5.7`",
    "since": "start time: `2h`, `7d`, `14:00`, `2026-12-15`",
    "id": "message, transaction or session ID",
}
"""Each filter name with its help text."""

Record = Mapping[str, Any]

_TOKEN = re.compile(r'(-?)(?:([a-z]+):)?(?:"([^"]*)"?|(\S+))')
#: An address with a display name, as copied from a mail client.
_COPIED = re.compile(r"""\s*(?:[^<>@:]*|"[^<>"]*"\s*)<([^<>\s@]+@[^<>\s@]+)>[\s,;]*""")
_AGE = re.compile(r"([0-9]{1,6})\s*(s|m|h|d|w)", re.ASCII)
_AGE_UNITS = {"s": "seconds", "m": "minutes", "h": "hours", "d": "days", "w": "weeks"}
_CODE = re.compile(r"[245](?:[0-9x]{0,2}|\.[0-9]{1,3}(?:\.[0-9]{1,3})?)", re.ASCII)
_ID = re.compile(r"[^@\s]+\.[0-9]+|[A-Za-z0-9-]+\.[0-9a-v]{26}", re.ASCII)
#: Event names and their components, plus ``waiting`` for messages without a final result.
_EVENTS = {"waiting", *(word for event in EVENTS for word in (event.name, *event.name.split(".")))}
#: The fields searched by free-text terms.
_TEXTS = (
    "subject", "forward_path", "reverse_path", "site", "mx_host", "tags", "reply_text", "reason", "event", "user",
    "helo",
)  # fmt: skip
_ADDRESSES = ("peer_ip", "remote_ip", "egress_source", "local_ip")


class QueryError(ValueError):
    """An invalid query term.

    Attributes:
        token: The term as typed.
    """

    def __init__(self, token: str, problem: str) -> None:
        super().__init__(problem)
        self.token = token


class Term(NamedTuple):
    """One term of a query.

    Attributes:
        kind: A key of ``FILTERS``, ``ip``, ``text``, or ``address`` (sender, recipient or an ID containing ``@``).
        value: The lowercase value.
        negated: Whether matching events are excluded.
    """

    kind: str
    value: str
    hides: bool = False

    def __str__(self) -> str:
        is_plain = (
            self.value and not re.search(r"\s", self.value) and (self.kind != "text" or _guessed(self.value) == "text")
        )
        value = self.value if is_plain else f'"{self.value}"'
        return f"{'-' if self.hides else ''}{f'{self.kind}:' if self.kind in WORDS else ''}{value}"


class Query:
    """A parsed query.

    Attributes:
        terms: All terms in order, including ``since:``.
        since: The earliest event time, or ``None`` for no limit.
    """

    def __init__(self, terms: tuple[Term, ...] = (), since: datetime | None = None) -> None:
        self.terms = terms
        self.since = since
        wanted: dict[str, list[Term]] = {}
        for term in terms:
            if not term.hides and term.kind != "since":
                wanted.setdefault(term.kind, []).append(term)
        self._wanted = [(_MATCHES[kind], [term.value for term in some]) for kind, some in wanted.items()]
        self._hidden = [(_MATCHES[term.kind], term.value) for term in terms if term.hides]

    def __str__(self) -> str:
        return " ".join(map(str, self.terms))

    def matches(self, record: Record) -> bool:
        """Return whether a log record matches the query."""
        if self.since is not None and _moment(record.get("at")) < self.since:
            return False
        for matches, values in self._wanted:
            if not any(matches(record, value) for value in values):
                return False
        return not any(matches(record, value) for matches, value in self._hidden)


def parse_query(text: str, *, now: datetime) -> Query:
    """Parse a query.

    Args:
        now: The timezone-aware reference for relative times.

    Raises:
        QueryError: A time, code or event name is invalid, or ``since:`` is negated.
    """
    terms: list[Term] = []
    since: datetime | None = None
    if (copied := _COPIED.fullmatch(text)) is not None:
        text = copied[1]
    for match in _TOKEN.finditer(text):
        minus, kind, quoted, plain = match.groups()
        value = (plain if quoted is None else quoted).lower()
        if kind is not None and kind not in WORDS:  # such as "re: invoice" or a URL
            kind, value = None, f"{kind}:{value}"
        if "@" in value and quoted is None:  # strip punctuation around a pasted address
            value = _as_kept(value.removeprefix("mailto:").strip("<>,;"))
        if kind is None:
            kind = "text" if quoted is not None else _guessed(value)
        elif kind == "code" and not _CODE.fullmatch(value):
            raise QueryError(match[0], f"{match[0]} is not a reply code. Try code:451, code:4xx or code:5.7.1")
        elif kind == "event" and value not in _EVENTS:
            near = next(iter(get_close_matches(value, sorted(_EVENTS), n=1)), "deferred")
            raise QueryError(match[0], f"{match[0]} is not an event. Try {minus}event:{near}")
        elif kind == "since":
            if minus:
                raise QueryError(
                    match[0], f"{match[0]} is not valid: since cannot be negated. Try since:2h for the last two hours"
                )
            since = _since(value, now, match[0])
        if value or kind in ("from", "to"):
            terms.append(Term(kind, value, bool(minus)))
    return Query(tuple(terms), since)


def _as_kept(address: str) -> str:
    """Convert an ``xn--`` domain to U-labels, the form used in the history."""
    name, at, domain = address.rpartition("@")
    try:
        return f"{name}{at}{idna.decode(domain)}" if "xn--" in domain else address
    except ValueError:  # includes idna.IDNAError
        return address


def _guessed(value: str) -> str:
    if "@" in value:
        return "address"
    try:
        ip_address(value)
    except ValueError:
        return "id" if _ID.fullmatch(value) else "text"
    return "ip"


def _since(value: str, now: datetime, token: str) -> datetime:
    if age := _AGE.fullmatch(value):
        try:
            return now - timedelta(**{_AGE_UNITS[age[2]]: int(age[1])})
        except OverflowError:
            return datetime.min.replace(tzinfo=UTC)
    try:
        if re.fullmatch(r"[0-9]{1,2}:[0-9]{2}", value, re.ASCII):
            hour, minute = map(int, value.split(":"))
            moment = now.astimezone(UTC).replace(hour=hour, minute=minute, second=0, microsecond=0)
            return moment if moment <= now else moment - timedelta(days=1)
        moment = datetime.fromisoformat(value.upper())
    except ValueError:
        problem = f"{token} is not a time. Try since:2h, since:7d, since:14:00 or since:2026-12-15 (UTC)"
        raise QueryError(token, problem) from None
    return moment if moment.tzinfo is not None else moment.replace(tzinfo=UTC)


def _moment(at: object) -> datetime:
    """Return an event's time, given as a datetime or an ISO string."""
    if isinstance(at, str):
        try:
            at = datetime.fromisoformat(at)
        except ValueError:
            at = None
    return at if isinstance(at, datetime) else datetime.min.replace(tzinfo=UTC)


# Matchers, one per filter.


def is_address(found: str, wanted: str) -> bool:
    """Match an address exactly, by substring, by ``@domain`` or with ``*`` wildcards."""
    found = found.lower()
    if "*" in wanted:
        return fnmatchcase(found, wanted.replace("[", "[[]"))
    if wanted.startswith("@"):
        return found.endswith(wanted)
    return found == wanted if "@" in wanted[:-1] else wanted in found


def _to(record: Record, wanted: str) -> bool:
    return any(is_address(found, wanted) for found in str(record.get("forward_path") or "").split())


def _from(record: Record, wanted: str) -> bool:
    found = record.get("reverse_path")
    if found is None:
        return False
    return found == "" if wanted in ("<>", "") else is_address(str(found), wanted)


def _site(record: Record, wanted: str) -> bool:
    return wanted in str(record.get("site") or "").lower() or wanted in str(record.get("mx_host") or "").lower()


def _tag(record: Record, wanted: str) -> bool:
    return wanted in str(record.get("tags") or "").lower().split(",")


def _event(record: Record, wanted: str) -> bool:
    name = str(record.get("event"))
    return wanted == name or wanted in name.split(".")


def _code(record: Record, wanted: str) -> bool:
    if "." in wanted:
        return f"{record.get('enhanced_code')}.".startswith(f"{wanted}.")
    return str(record.get("reply_code")).startswith(wanted.rstrip("x"))


def _id(record: Record, wanted: str) -> bool:
    """Match an ID. Inbound events carry the transaction ID, and delivery events the per-recipient ID."""
    found = str(record.get("message_id") or "").lower()
    if found and (found == wanted or found.startswith(f"{wanted}.") or wanted.startswith(f"{found}.")):
        return True
    return str(record.get("session_id") or "").lower() == wanted


def _text(record: Record, wanted: str) -> bool:
    return any(wanted in str(record[name]).lower() for name in _TEXTS if record.get(name))


_MATCHES: dict[str, Callable[[Record, str], bool]] = {
    "to": _to,
    "from": _from,
    "site": _site,
    "tag": _tag,
    "event": _event,
    "code": _code,
    "id": _id,
    "address": lambda record, wanted: _to(record, wanted) or _from(record, wanted) or _id(record, wanted),
    "ip": lambda record, wanted: any(record.get(name) == wanted for name in _ADDRESSES),
    "text": _text,
}
