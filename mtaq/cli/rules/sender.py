"""``mtaq sender usage``: show how much of their quotas users and tokens have used."""

from __future__ import annotations

import argparse
import asyncio
import json
import sys

from mtaq.cli.helpers import add_command, print_rows, read_database
from mtaq.cli.parser import Subparsers
from mtaq.cli.settings import load_or_exit
from mtaq.config import Settings
from mtaq.model.errors import BrokerError, ConfigError
from mtaq.model.times import utc_now
from mtaq.rules.rule import Row, RuleType
from mtaq.rules.rule_set import LiveRules, build_live_rules
from mtaq.rules.types.sender import QuotaStatus, list_quota_status
from mtaq.runtime import exits
from mtaq.storage.postgresql.database import DatabaseUnavailable
from mtaq.storage.stores import open_stores


def add_commands(commands: Subparsers[argparse.ArgumentParser], rule_type: RuleType) -> None:
    """Register the ``sender usage`` subcommand."""
    summary = "show quota usage: the number of recipients that each user and token has sent mail to"
    add_command(commands, "usage", lambda args: _show_quota_usage(args, rule_type), summary)


def _show_quota_usage(args: argparse.Namespace, rule_type: RuleType) -> int:
    settings = load_or_exit(args)
    rules = read_database(settings, lambda database: database.list_rules(rule_type.name))
    live_rules = build_live_rules({rule_type.name: rules}, utc_now)
    try:
        statuses = asyncio.run(_read_statuses(live_rules, settings))
    except (BrokerError, ConfigError, DatabaseUnavailable, OSError) as error:
        print(f"mtaq: {error}", file=sys.stderr)
        return exits.UNAVAILABLE
    records = [
        {
            "account": quota.account,
            "last-hour": usage.hour,
            "per-hour": quota.per_hour or None,
            "last-day": usage.day,
            "per-day": quota.per_day or None,
        }
        for quota, usage in statuses
    ]
    if args.json:
        print(json.dumps(records, indent=2))
        return exits.OK
    rows: list[Row] = [
        {name: None if value is None else str(value) for name, value in record.items()} for record in records
    ]
    print_rows(rows, as_json=False, empty_text="no user or token with a quota has sent mail in the last 24 hours")
    return exits.OK


async def _read_statuses(rules: LiveRules, settings: Settings) -> list[QuotaStatus]:
    async with open_stores(settings) as stores:
        return list_quota_status(rules, await stores.open_quotas().all_usage())
