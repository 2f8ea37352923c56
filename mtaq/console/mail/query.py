"""Translate the search terms of ``mtaq.telemetry.query`` into SQL conditions on the message index."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from mtaq.console.mail.indexing import CONSUMED, DELIVERED, FAILED, REFUSED, UNKNOWN, WAITING
from mtaq.telemetry.query import Query, Term, fold_case, group_terms


def build_state_sql(state: int) -> str:
    """Return the SQL condition that selects *state*.

    It includes the partial index's own condition, because SQLite does not use that index otherwise.
    """
    return f"state = {state}" if state == DELIVERED else f"(state <> {DELIVERED} AND state = {state})"


#: The messages that each ``event:`` term selects.
_SQL_BY_EVENT = {
    "delivered": build_state_sql(DELIVERED),
    "failed": build_state_sql(FAILED),
    "refused": build_state_sql(REFUSED),
    "waiting": build_state_sql(WAITING),
    "consumed": build_state_sql(CONSUMED),
    "missing": build_state_sql(UNKNOWN),
    "accepted": f"state <> {REFUSED}",
    **{name: f"feedback LIKE '%{name}%'" for name in ("bounce", "complaint", "unsubscribe")},
    "feedback": "feedback IS NOT NULL",
    "injected": "owner IS NOT NULL",
    "deferred": f"{build_state_sql(WAITING)} AND cause = 'retry'",
    "parked": f"{build_state_sql(WAITING)} AND cause NOT IN ('retry', 'script', 'queued', 'release')",
    "held": f"{build_state_sql(WAITING)} AND cause = 'release'",
    "cancelled": f"(cause = 'cancelled' OR (state = {WAITING} AND is_cancelled))",
    **{
        cause: f"{build_state_sql(FAILED)} AND cause = '{cause}'"
        for cause in ("dropped", "dead", "purged", "discarded")
    },
}
_TEXT_COLUMNS = ("recipient", "sender", "answer", "host", "tags")
#: SQLite takes seconds to plan an index lookup for each of several hundred compound alternatives.
_MAX_INDEXED_ALTERNATIVES = 50


class Condition(NamedTuple):
    """A fragment of a WHERE clause.

    Attributes:
        values: The bound parameters.
        is_selective: Whether it matches so few rows that fetching them before sorting is faster.
        may_be_selective: Whether selectivity depends on the data and should be probed through an index.
    """

    sql: str
    values: tuple[str | float, ...] = ()
    is_selective: bool = False
    may_be_selective: bool = False


def _any_of(conditions: Iterable[Condition]) -> Condition:
    alternatives = tuple(conditions)
    values = tuple(value for alternative in alternatives for value in alternative.values)
    sql = f"({' OR '.join(alternative.sql for alternative in alternatives)})"
    if len(alternatives) > _MAX_INDEXED_ALTERNATIVES and any(" OR " in alternative.sql for alternative in alternatives):
        return Condition(f"coalesce({sql}, 0)", values)  # hidden from the query planner, so the rows are scanned
    return Condition(
        sql, values,
        all(alternative.is_selective for alternative in alternatives),
        all(alternative.is_selective or alternative.may_be_selective for alternative in alternatives),
    )  # fmt: skip


def _build_like_condition(column: str, pattern: str) -> Condition:
    return Condition(f"{column} LIKE ? ESCAPE '\\'", (pattern,))


def _escape_like(value: str) -> str:
    return value.replace("\\", "\\\\").replace("%", "\\%").replace("_", "\\_")


def _build_contains_condition(column: str, value: str) -> Condition:
    return _build_like_condition(column, f"%{_escape_like(value)}%")


def _build_address_condition(column: str, value: str) -> Condition:
    """Match a full or partial address. ``@example.com`` matches a domain and ``*`` any text."""
    if value in ("<>", ""):
        return Condition(f"{column} = ''", may_be_selective=True)
    if "*" in value:
        return _build_like_condition(column, _escape_like(value).replace("*", "%"))
    if value.startswith("@"):
        return _build_like_condition(column, f"%{_escape_like(value)}")
    return _build_equals_condition(column, value) if "@" in value[:-1] else _build_contains_condition(column, value)


def _build_equals_condition(column: str, value: str) -> Condition:
    return Condition(f"{column} = ?", (value,), may_be_selective=True)


def _build_id_condition(value: str) -> Condition:
    """Match a message ID, or a transaction ID and all its messages, with a single index range scan.

    The SQL index is case-insensitive only for ASCII, so it is not used for non-ASCII IDs.
    """
    if not value.isascii():
        return Condition("fold_case(id) = ?", (fold_case(value),))
    sql = "(id >= ? AND id < ? || '/' AND substr(id, ?, 1) IN ('', '.'))"
    return Condition(sql, (value, value, len(value) + 1), is_selective=True)


def _build_subject_condition(value: str) -> Condition:
    return _build_contains_condition("coalesce(folded_subject, subject)", fold_case(value))


def _build_case_fold_sql(column: str, value: str) -> str:
    """Return the SQL expression for comparing *column* with *value*, ignoring case.

    Case is folded in Python only where necessary: LIKE is much faster, but ignores only ASCII case.
    """
    return column if value.isascii() else f"fold_case({column})"


def _build_condition(term: Term) -> Condition:
    value = term.value
    match term.kind:
        case "to":
            return _build_address_condition("recipient", value)
        case "from":
            return _build_address_condition("sender", value)
        case "address":
            address_conditions = (
                _build_address_condition("recipient", value),
                _build_address_condition("sender", value),
            )
            return _any_of(
                (*address_conditions, _build_equals_condition("header_id", value), _build_equals_condition("id", value))
            )
        case "message-id":
            return _build_equals_condition("header_id", value)
        case "subject":
            return _build_subject_condition(value)
        case "site":  # a site's name lists its MX hosts
            name_condition = _build_contains_condition("name", value)
            site_sql = f"site IN (SELECT id FROM sites WHERE {name_condition.sql})"  # noqa: S608 - values are bound
            return Condition(site_sql, name_condition.values, may_be_selective=True)
        case "tag":
            return _build_contains_condition(
                f"(',' || {_build_case_fold_sql('tags', value)} || ',')", f",{fold_case(value)},"
            )
        case "event":
            sql = _SQL_BY_EVENT.get(value.rpartition(".")[2], "0")
            return Condition(f"({sql})", may_be_selective=sql.startswith(f"(state <> {DELIVERED}"))
        case "code" if "." in value:
            return _build_like_condition("(enhanced || '.')", f"{_escape_like(value)}.%")
        case "code":
            return _build_like_condition("code", f"{value.rstrip('x')}%")
        case "id":
            others = (_build_equals_condition(column, value) for column in ("copy_id", "header_id"))
            return _any_of((_build_id_condition(value), *others))._replace(is_selective=value.isascii())
        case "user":
            return Condition("fold_case(user) = ?", (fold_case(value),))
        case "ip":
            return Condition("(client = ? OR source = ?)", (value, value))
        case _:
            columns = (
                _build_contains_condition(_build_case_fold_sql(column, value), fold_case(value))
                for column in _TEXT_COLUMNS
            )
            return _any_of((_build_subject_condition(value), *columns, _build_equals_condition("id", value)))


def build_conditions(query: Query, domains: Sequence[str] | None) -> list[Condition]:
    """Return the SQL conditions for a search query, restricted to the user's domains (``None`` for all)."""
    clauses = [_any_of(map(_build_condition, terms)) for terms in group_terms(query.terms)]
    for term in query.terms:
        if term.negated:
            excluded_condition = _build_condition(term)
            clauses.append(Condition(f"NOT coalesce({excluded_condition.sql}, 0)", excluded_condition.values))
    if query.since is not None:
        clauses.append(Condition("at >= ?", (query.since.timestamp(),)))
    if query.until is not None:
        clauses.append(Condition("at < ?", (query.until.timestamp(),)))
    if domains is not None:
        domain_conditions = [
            _build_address_condition(column, f"@{domain}") for domain in domains for column in ("recipient", "sender")
        ]
        clauses.append(_any_of(domain_conditions) if domain_conditions else Condition("0"))
    return clauses
