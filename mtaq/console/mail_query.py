"""Translate the search terms of ``mtaq.telemetry.query`` into SQL conditions on the message index."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from mtaq.console.mail_index import DELIVERED, FAILED, REFUSED, WAITING
from mtaq.telemetry.query import Query, Term

_STATES = {"delivered": DELIVERED, "failed": FAILED, "refused": REFUSED, "waiting": WAITING}
#: Conditions for the event terms that do not correspond to a single state.
_CAUSES = {
    "accepted": f"!= {REFUSED}",
    "deferred": f"= {WAITING} AND cause = 'retry'",
    "parked": f"= {WAITING} AND cause NOT IN ('retry', 'script')",
    "dropped": f"= {FAILED} AND cause = 'dropped'",
    "dead": f"= {FAILED} AND cause = 'dead'",
}
_TEXTS = ("subject", "recipient", "sender", "answer", "host", "tags")


class Condition(NamedTuple):
    """A fragment of a WHERE clause.

    Attributes:
        values: The bound parameters.
        is_indexed: Whether an index covers the condition.
        is_selective: Whether it matches so few rows that fetching them before sorting is faster.
        may_be_selective: Whether selectivity depends on the data and should be probed through an index.
    """

    sql: str
    values: tuple[str | int, ...] = ()
    is_indexed: bool = False
    is_few: bool = False
    may_be_few: bool = False


def _any(conditions: Iterable[Condition]) -> Condition:
    some = tuple(conditions)
    values = tuple(value for each in some for value in each.values)
    return Condition(
        f"({' OR '.join(each.sql for each in some)})", values,
        all(each.is_indexed for each in some), all(each.is_few for each in some),
        all(each.may_be_few for each in some),
    )  # fmt: skip


def _like(column: str, pattern: str) -> Condition:
    return Condition(f"{column} LIKE ? ESCAPE '\\'", (pattern,))


def _plain(value: str) -> str:
    return value.replace("\\", "\\\\").replace("%", "\\%").replace("_", "\\_")


def _has(column: str, value: str) -> Condition:
    return _like(column, f"%{_plain(value)}%")


def _address(column: str, value: str) -> Condition:
    """Match a full or partial address. ``@example.com`` matches a domain and ``*`` any text."""
    if value in ("<>", ""):
        return Condition(f"{column} = ''", (), True)
    if "*" in value:
        return _like(column, _plain(value).replace("*", "%"))
    if value.startswith("@"):
        return _like(column, f"%{_plain(value)}")
    return Condition(f"{column} = ?", (value,), True) if "@" in value[:-1] else _has(column, value)


def _condition(term: Term) -> Condition:
    value = term.value
    match term.kind:
        case "to":
            return _address("recipient", value)
        case "from":
            return _address("sender", value)
        case "address":
            return _any((_address("recipient", value), _address("sender", value)))
        case "site":  # a site's name lists its MX hosts
            there = _has("name", value)
            chosen = f"site IN (SELECT id FROM sites WHERE {there.sql})"  # noqa: S608 - values are bound
            return Condition(chosen, there.values, may_be_few=True)
        case "tag":
            return _like("(',' || tags || ',')", f"%,{_plain(value)},%")
        case "event":
            word = value.rpartition(".")[2]
            if word in _CAUSES:
                return Condition(f"(state {_CAUSES[word]})")
            state = _STATES.get(word)
            if state in (FAILED, REFUSED):  # SQLite uses a partial index only if its condition is repeated
                return Condition(f"(state >= {FAILED} AND state = {state})", (), True)
            return Condition("0") if state is None else Condition(f"state = {state}")
        case "code" if "." in value:
            return _like("(enhanced || '.')", f"{_plain(value)}.%")
        case "code":
            return _like("code", f"{value.rstrip('x')}%")
        case "id":  # a message or transaction ID; both are one index range
            inside = "(id >= ? AND id < ? || '/' AND substr(id, ?, 1) IN ('', '.'))"
            return Condition(inside, (value, value, len(value) + 1), True, True)
        case "ip":
            return Condition("(client = ? OR source = ?)", (value, value))
        case _:
            return _any(_has(column, value) for column in _TEXTS)


def conditions(query: Query, domains: Sequence[str] | None) -> list[Condition]:
    """Return the conditions for *query*, restricted to *domains* unless that is ``None``.

    Terms of the same kind are combined with OR. The caller handles ``since``.
    """
    found: list[Condition] = []
    wanted: dict[str, list[Term]] = {}
    for term in query.terms:
        if term.hides:
            hidden = _condition(term)
            found.append(Condition(f"NOT coalesce({hidden.sql}, 0)", hidden.values))
        elif term.kind != "since":
            wanted.setdefault(term.kind, []).append(term)
    found += [_any(map(_condition, terms)) for terms in wanted.values()]
    if domains is not None:
        theirs = [_address(column, f"@{domain}") for domain in domains for column in ("recipient", "sender")]
        found.append(_any(theirs) if theirs else Condition("0"))
    return found
