"""``mtaq source forget``: stop holding mail for a source IP that has been permanently removed from the cluster."""

from __future__ import annotations

import argparse
import asyncio
import sys

from mtaq.cli.helpers import add_command, audit_operation, get_current_author, make_argument_type, print_removed
from mtaq.cli.parser import Subparsers
from mtaq.cli.settings import load_or_exit
from mtaq.config import Settings
from mtaq.model.errors import ConfigError
from mtaq.rules.rule import RuleType
from mtaq.rules.values import parse_ip
from mtaq.runtime import exits


def add_commands(commands: Subparsers[argparse.ArgumentParser], _rule_type: RuleType) -> None:
    """Register the ``source forget`` subcommand."""
    summary = "stop holding mail for a source IP that has left the cluster; exits with 1 if it is unknown or in use"
    parser = add_command(commands, "forget", _run_forget, summary)
    parser.add_argument(
        "ips", nargs="+", metavar="IP", type=make_argument_type(parse_ip), help="a source IP, as shown by `mtaq doctor`"
    )


def _run_forget(args: argparse.Namespace) -> int:
    from mtaq.storage.postgresql.database import (
        DatabaseUnavailable,  # slow to import, and the other rule commands don't need it
    )

    settings, ips = load_or_exit(args), list(dict.fromkeys(args.ips))
    try:
        forgotten_ips = asyncio.run(_forget(settings, ips))
    except (ConfigError, DatabaseUnavailable, ValueError) as error:
        print(f"mtaq: {error}", file=sys.stderr)
        if isinstance(error, ConfigError):
            return exits.CONFIG
        return exits.UNAVAILABLE if isinstance(error, DatabaseUnavailable) else exits.FAILURE
    if forgotten_ips:
        audit_operation(settings, get_current_author(), f"source forget {' '.join(forgotten_ips)}")
    missing_names = [f"known source IP {ip}" for ip in ips if ip not in forgotten_ips]
    return print_removed(forgotten_ips, missing_names, action="removed", as_json=args.json)


async def _forget(settings: Settings, ips: list[str]) -> list[str]:
    """Delete the ownership records of the given source IPs, and return the IPs that had one.

    Raises:
        ValueError: One of the IPs still belongs to a running host. Nothing was changed.
    """
    from mtaq.storage.stores import open_stores

    async with open_stores(settings) as stores:
        if (owners := stores.open_ip_owners()) is None:
            problem = "source IPs are tracked only in a cluster (PostgreSQL and RabbitMQ)"
            raise ConfigError(problem, key="database-address")
        holders, known_ips = await owners.read()
        for ip in ips:
            if any(holder.is_alive and holder.ips.find(ip) for holder in holders):
                raise ValueError(f"{ip} is assigned to a running host; unassign it or stop delivery on that host first")
        entries = {ip: entry for ip in ips if (entry := known_ips.find(ip)) is not None}
        for entry in entries.values():
            await owners.forget(entry)
        return list(entries)
