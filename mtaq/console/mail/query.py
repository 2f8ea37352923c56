"""Translate the search terms of ``mtaq.telemetry.query`` into SQL conditions on the message index."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from mtaq.console.mail.index import DELIVERED, FAILED, REFUSED, WAITING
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
_TEXT_COLUMNS = ("subject", "recipient", "sender", "answer", "host", "tags")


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
    is_selective: bool = False
    may_be_selective: bool = False


def _any_of(conditions: Iterable[Condition]) -> Condition:
    alternatives = tuple(conditions)
    values = tuple(value for each in alternatives for value in each.values)
    return Condition(
        f"({' OR '.join(each.sql for each in alternatives)})", values,
        all(each.is_indexed for each in alternatives), all(each.is_selective for each in alternatives),
        all(each.may_be_selective for each in alternatives),
    )  # fmt: skip


def _like(column: str, pattern: str) -> Condition:
    return Condition(f"{column} LIKE ? ESCAPE '\\'", (pattern,))


def _escape_like(value: str) -> str:
    return value.replace("\\", "\\\\").replace("%", "\\%").replace("_", "\\_")


def _contains(column: str, value: str) -> Condition:
    return _like(column, f"%{_escape_like(value)}%")


def _match_address(column: str, value: str) -> Condition:
    """Match a full or partial address. ``@example.com`` matches a domain and ``*`` any text."""
    if value in ("<>", ""):
        return Condition(f"{column} = ''", (), True)
    if "*" in value:
        return _like(column, _escape_like(value).replace("*", "%"))
    if value.startswith("@"):
        return _like(column, f"%{_escape_like(value)}")
    return Condition(f"{column} = ?", (value,), True) if "@" in value[:-1] else _contains(column, value)


def _build_condition(term: Term) -> Condition:
    value = term.value
    match term.kind:
        case "to":
            return _match_address("recipient", value)
        case "from":
            return _match_address("sender", value)
        case "address":
            return _any_of((_match_address("recipient", value), _match_address("sender", value)))
        case "site":  # a site's name lists its MX hosts
            name_match = _contains("name", value)
            site_sql = f"site IN (SELECT id FROM sites WHERE {name_match.sql})"  # noqa: S608 - values are bound
            return Condition(site_sql, name_match.values, may_be_selective=True)
        case "tag":
            return _like("(',' || tags || ',')", f"%,{_escape_like(value)},%")
        case "event":
            event = value.rpartition(".")[2]
            if event in _CAUSES:
                return Condition(f"(state {_CAUSES[event]})")
            state = _STATES.get(event)
            if state in (FAILED, REFUSED):  # SQLite uses a partial index only if its condition is repeated
                return Condition(f"(state >= {FAILED} AND state = {state})", (), True)
            return Condition("0") if state is None else Condition(f"state = {state}")
        case "code" if "." in value:
            return _like("(enhanced || '.')", f"{_escape_like(value)}.%")
        case "code":
            return _like("code", f"{value.rstrip('x')}%")
        case "id":  # a message or transaction ID; both are one index range
            sql = "(id >= ? AND id < ? || '/' AND substr(id, ?, 1) IN ('', '.'))"
            return Condition(sql, (value, value, len(value) + 1), True, True)
        case "ip":
            return Condition("(client = ? OR source = ?)", (value, value))
        case _:
            return _any_of(_contains(column, value) for column in _TEXT_COLUMNS)


def build_conditions(query: Query, domains: Sequence[str] | None) -> list[Condition]:
    """Return the conditions for *query*, restricted to *domains* unless that is ``None``.

    Terms of the same kind are combined with OR. The caller handles ``since``.
    """
    clauses: list[Condition] = []
    terms_by_kind: dict[str, list[Term]] = {}
    for term in query.terms:
        if term.negated:
            excluded = _build_condition(term)
            clauses.append(Condition(f"NOT coalesce({excluded.sql}, 0)", excluded.values))
        elif term.kind != "since":
            terms_by_kind.setdefault(term.kind, []).append(term)
    clauses += [_any_of(map(_build_condition, terms)) for terms in terms_by_kind.values()]
    if domains is not None:
        domain_matches = [
            _match_address(column, f"@{domain}") for domain in domains for column in ("recipient", "sender")
        ]
        clauses.append(_any_of(domain_matches) if domain_matches else Condition("0"))
    return clauses
