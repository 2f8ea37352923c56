"""SQL storage for all rule types except suppressions. The caller provides the transaction."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable
from datetime import datetime
from typing import Any

from sqlalchemy import ColumnElement, Connection, Table, bindparam, delete, func, insert, null, select

from mtaq.model.errors import MtaqError
from mtaq.model.times import format_time
from mtaq.rules.rows import from_json, to_json
from mtaq.rules.rule import Rule, RuleType, declared_arguments
from mtaq.rules.tables import DEDICATED_TABLES, shared_rules

#: Maximum number of manual rules per type. Rules are checked for every message, and more than this suggests a runaway
#: script.
MAX_RULES = 10_000
#: Maximum number of automatic rules per type. Those closest to expiry are evicted first.
MAX_AUTOMATIC_RULES = 10_000
#: IDs per query.
_BATCH_SIZE = 1000


class TooManyRules(MtaqError):
    """The maximum number of rules of one type would be exceeded."""


def read(connection: Connection, rule_type: RuleType) -> list[Any]:
    """Return all rules of a type, including expired ones. Invalid rows are skipped."""
    rules = []
    extra_fields = _read_extra_fields(connection, rule_type)
    for row in connection.execute(select(_get_table(rule_type)).where(*_build_type_filter(rule_type))).mappings():
        try:
            data = dict(row) if rule_type.name in DEDICATED_TABLES else json.loads(row["entry"])
            rule = from_json(rule_type.rule_class, data)
            if rule.id in extra_fields:
                rule = from_json(rule_type.rule_class, data | json.loads(extra_fields[rule.id]))
        except ValueError:
            continue
        rules.append(rule)
    return rules


def _read_extra_fields(connection: Connection, rule_type: RuleType) -> dict[str, str]:
    """Return the fields that have no column in a dedicated table, as JSON by rule ID."""
    if rule_type.name not in DEDICATED_TABLES:
        return {}
    query = select(shared_rules.c.id, shared_rules.c.entry).where(shared_rules.c.kind == rule_type.name)
    return {row.id: row.entry for row in connection.execute(query)}


def _remove_extra_fields(connection: Connection, rule_type: RuleType, ids: Iterable[str]) -> None:
    for id in _read_extra_fields(connection, rule_type).keys() & ids:
        connection.execute(delete(shared_rules).where(shared_rules.c.kind == rule_type.name, shared_rules.c.id == id))


def _replace_extra_fields(connection: Connection, rule_type: RuleType, rules: Collection[Rule]) -> None:
    _remove_extra_fields(connection, rule_type, (rule.id for rule in rules))
    common_names = {"id", *declared_arguments(Rule), "automatic", *DEDICATED_TABLES[rule_type.name].c.keys()}
    for rule in rules:
        if fields := {name: value for name, value in to_json(rule).items() if name not in common_names}:
            row = {"kind": rule_type.name, "id": rule.id, "entry": json.dumps(fields), "automatic": rule.automatic}
            connection.execute(insert(shared_rules), row)


def put(connection: Connection, rule_type: RuleType, rules: Iterable[Rule], *, now: datetime) -> list[Rule]:
    """Add or replace *rules* by ID and return the new ones. An automatic rule can only extend an existing one.

    Raises:
        TooManyRules: The limit for this type would be exceeded.
    """
    _delete_expired(connection, rule_type, now)
    rules_by_id = {rule.id: rule for rule in rules}
    existing_expiries = _read_expiries(connection, rule_type, rules_by_id)
    for id in [id for id, expires_at in existing_expiries.items() if _is_redundant(expires_at, rules_by_id[id])]:
        del rules_by_id[id]
    _remove(connection, rule_type, rules_by_id.keys() & existing_expiries.keys())
    if rules_by_id:
        connection.execute(insert(_get_table(rule_type)), [_to_row(rule_type, rule) for rule in rules_by_id.values()])
    if rule_type.name in DEDICATED_TABLES:
        _replace_extra_fields(connection, rule_type, rules_by_id.values())
    _enforce_limits(connection, rule_type)
    return [rule for id, rule in rules_by_id.items() if id not in existing_expiries]


def remove(connection: Connection, rule_type: RuleType, ids: Iterable[str], *, now: datetime) -> list[str]:
    """Remove rules and return the IDs of those that existed and had not expired."""
    _delete_expired(connection, rule_type, now)
    id_list = list(dict.fromkeys(ids))
    existing_expiries = _read_expiries(connection, rule_type, id_list)
    _remove(connection, rule_type, existing_expiries)
    _remove_extra_fields(connection, rule_type, existing_expiries)
    return [id for id in id_list if id in existing_expiries]


def _get_table(rule_type: RuleType) -> Table:
    return DEDICATED_TABLES.get(rule_type.name, shared_rules)


def _build_type_filter(rule_type: RuleType) -> list[ColumnElement[bool]]:
    """Return the WHERE conditions that select *rule_type* in the shared table."""
    return [] if rule_type.name in DEDICATED_TABLES else [shared_rules.c.kind == rule_type.name]


def _make_primary_key(rule_type: RuleType, id: str) -> dict[str, str]:
    """Return the primary key of a rule."""
    names = [column.name for column in _get_table(rule_type).primary_key]
    return dict(
        zip(
            names,
            id.split(" ", len(names) - 1) if rule_type.name in DEDICATED_TABLES else (rule_type.name, id),
            strict=True,
        )
    )


def _to_row(rule_type: RuleType, rule: Rule) -> dict[str, object]:
    if rule_type.name in DEDICATED_TABLES:
        data = to_json(rule, complete=True)
        return {column.name: data[column.name] for column in DEDICATED_TABLES[rule_type.name].c}
    expires_at = None if rule.expires_at is None else format_time(rule.expires_at)
    return _make_primary_key(rule_type, rule.id) | {
        "entry": json.dumps(to_json(rule)), "expires_at": expires_at, "automatic": rule.automatic
    }  # fmt: skip


def _read_expiries(connection: Connection, rule_type: RuleType, ids: Iterable[str]) -> dict[str, str | None]:
    """Return the expiry times of the rules with the given IDs, skipping any that do not exist."""
    table, id_list = _get_table(rule_type), list(ids)
    expires_at = table.c.expires_at if "expires_at" in table.c else null()
    key_columns = list(table.primary_key) if rule_type.name in DEDICATED_TABLES else [table.c.id]
    expiries: dict[str, str | None] = {}
    for offset in range(0, len(id_list), _BATCH_SIZE):
        key_values = [
            _make_primary_key(rule_type, id)[key_columns[-1].name] for id in id_list[offset : offset + _BATCH_SIZE]
        ]
        for *key, expiry in connection.execute(
            select(*key_columns, expires_at).where(*_build_type_filter(rule_type), key_columns[-1].in_(key_values))
        ):
            expiries[" ".join(key)] = expiry
    return {id: expiries[id] for id in id_list if id in expiries}


def _is_redundant(expires_at: str | None, rule: Rule) -> bool:
    """Return whether an automatic rule can be skipped because the stored rule lasts at least as long.

    *expires_at* is the expiry of the stored rule. Manual rules are never redundant.
    """
    return rule.automatic and (
        expires_at is None or (rule.expires_at is not None and expires_at >= format_time(rule.expires_at))
    )


def _delete_expired(connection: Connection, rule_type: RuleType, now: datetime) -> None:
    """Delete expired rules."""
    table = _get_table(rule_type)
    if "expires_at" in table.c:
        connection.execute(delete(table).where(*_build_type_filter(rule_type), table.c.expires_at <= format_time(now)))


def _remove(connection: Connection, rule_type: RuleType, ids: Iterable[str]) -> None:
    table = _get_table(rule_type)
    key_conditions = [column == bindparam(f"the_{column.name}") for column in table.primary_key]
    key_rows = [{f"the_{name}": value for name, value in _make_primary_key(rule_type, id).items()} for id in ids]
    if key_rows:
        connection.execute(delete(table).where(*key_conditions), key_rows)


def _enforce_limits(connection: Connection, rule_type: RuleType) -> None:
    """Raise ``TooManyRules`` if there are too many manual rules, and evict surplus automatic rules."""
    table = _get_table(rule_type)
    if "automatic" not in table.c:
        return
    manual_count_query = (
        select(func.count()).select_from(table).where(*_build_type_filter(rule_type), ~table.c.automatic)
    )
    if rule_type.is_bounded and connection.execute(manual_count_query).scalar_one() > MAX_RULES:
        label = rule_type.name.replace("_", " ")
        raise TooManyRules(f"this would exceed the limit of {MAX_RULES} {label}; remove some, or use wildcards")
    automatic_query = select(list(table.primary_key)[-1]).where(*_build_type_filter(rule_type), table.c.automatic)
    surplus_query = automatic_query.order_by(table.c.expires_at.desc()).offset(MAX_AUTOMATIC_RULES)
    _remove(connection, rule_type, connection.execute(surplus_query).scalars().all())
