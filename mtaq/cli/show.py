"""``mtaq show``: display the live state of the running instance."""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from mtaq.broker.port import Broker
from mtaq.broker.requeue import QueuedMail
from mtaq.cli.helpers import add_command, print_rows
from mtaq.cli.instance import find_supervisors_or_exit
from mtaq.cli.parser import Subparsers
from mtaq.cli.queue.command import list_queues
from mtaq.cli.queue.helpers import run_with_broker
from mtaq.cli.settings import load_or_exit
from mtaq.cli.terminal import exit_with_error
from mtaq.config import Settings
from mtaq.model.queue_message import ScannedMessage
from mtaq.runtime import exits
from mtaq.runtime.ipc.control_socket import send_control_request

#: Columns that are summed across processes. The others are the same in every process.
_SUMMED_COLUMNS = ("ready", "connections", "opening", "idle", "messages-per-minute")


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register ``show`` and its subcommands."""
    parser = subparsers.add_parser("show", help="show current queues, destination sites and connections")
    commands = parser.add_subparsers(metavar="WHAT", required=True)
    add_command(commands, "queues", list_queues, "show the number of messages in each queue and delay queue")
    sites_parser = add_command(
        commands, "sites", _show_sites, "show the waiting messages, connections, rates and limits of each site"
    )
    sites_parser.add_argument(
        "--parked",
        action="store_true",
        help="also count the messages in the delay queues, by cause",
    )
    add_command(commands, "connections", _show_connections, "show open inbound and outbound connections")


def _show_connections(args: argparse.Namespace) -> int:
    rows, status = _query_instance(args, "connections")
    rows = sorted(rows, key=lambda row: (row["direction"], str(row["site"]), -row["seconds"]))
    _print_tables(rows, as_json=args.json, empty_text="no connections")
    return status


def _show_sites(args: argparse.Namespace) -> int:
    rows, status = _query_instance(args, "sites")
    parked_counts = run_with_broker(args, _count_parked) if args.parked else {}
    merged_rows = _merge_site_rows(rows, parked_counts)
    _print_tables(merged_rows, as_json=args.json, empty_text="no sites")
    return status


def _query_instance(args: argparse.Namespace, topic: str) -> tuple[list[dict[str, Any]], int]:
    """Query every supervisor and return the rows and an exit status. Exit if none is running."""
    directory = Path(load_or_exit(args).process.run_directory)
    rows: list[dict[str, Any]] = []
    any_replied, problems = False, []
    for supervisor in find_supervisors_or_exit(directory):
        try:
            reply = asyncio.run(send_control_request(supervisor.socket, show=topic))
        except PermissionError as error:
            exit_with_error(exits.format_os_error(error), exits.NO_PERMISSION)
        except OSError as error:
            problems.append(str(error))
            continue
        any_replied = True
        rows += reply.get("rows", ())
        problems += [f"{process} is not responding" for process in reply.get("silent", ())]
    for problem in problems:
        print(f"mtaq: {problem}", file=sys.stderr)
    if not any_replied:
        exit_with_error(f"no instance is running in {directory}", exits.UNAVAILABLE)
    return rows, exits.TEMPORARY if problems else exits.OK


async def _count_parked(settings: Settings, broker: Broker) -> Mapping[str, Counter[str]]:
    """Count delayed messages by site (or by domain, if the site is unknown) and cause."""
    counts: defaultdict[str, Counter[str]] = defaultdict(Counter)

    def visit(message: ScannedMessage) -> None:
        mail = QueuedMail(message)
        counts[mail.site or f"@{mail.domain}"][mail.cause] += 1

    await broker.scan(settings.queues.rabbitmq_outbox, visit, delayed=True)
    return counts


def _merge_site_rows(rows: Sequence[dict[str, Any]], parked_counts: Mapping[str, Counter[str]]) -> list[dict[str, Any]]:
    """Return one row per site and source IP. A site's count of delayed messages appears in its first row."""
    merged_rows: dict[tuple[str, str], dict[str, Any]] = {}
    offline_rows = [row for row in rows if "offline" in row]
    for row in rows:
        if "offline" in row:
            continue
        totals = merged_rows.setdefault(
            (row["site"], row["source"] or ""),
            {
                "site": row["site"],
                "source": row["source"],
                **dict.fromkeys(_SUMMED_COLUMNS, 0),
                "limits": row["limits"],
            },
        )
        for name in _SUMMED_COLUMNS:
            totals[name] = round(totals[name] + row[name], 1)
        totals["paused"] = bool(totals.get("paused")) or row["paused"]
        totals["backoff"] = totals.get("backoff") or row.get("backoff")
    for site in parked_counts.keys() - {site for site, _ in merged_rows}:
        merged_rows[site, ""] = {
            "site": site,
            "source": None,
            **dict.fromkeys(_SUMMED_COLUMNS, 0),
            "limits": {},
            "paused": False,
            "backoff": None,
        }
    seen_sites: set[str] = set()
    for (site, _), row in sorted(merged_rows.items()):
        row["parked"] = {} if site in seen_sites else dict(sorted(parked_counts.get(site, Counter()).items()))
        seen_sites.add(site)
    site_rows = [row for _, row in sorted(merged_rows.items())]
    offline_seconds = {(row["source"] or "", row["offline"]): row["seconds"] for row in offline_rows}
    return site_rows + [
        {"offline": ip, "source": source or None, "seconds": seconds}
        for (source, ip), seconds in sorted(offline_seconds.items())
    ]


def _print_tables(rows: Sequence[Mapping[str, object]], *, as_json: bool, empty_text: str) -> None:
    """Print rows as JSON, or as a separate table for each distinct set of columns."""
    if as_json:
        print(json.dumps(rows, indent=2))
        return
    tables: dict[tuple[str, ...], list[Mapping[str, str]]] = {}
    for row in rows:
        tables.setdefault(tuple(row), []).append({name: _format_cell(value) for name, value in row.items()})
    if not tables:
        print(empty_text)
    for index, table in enumerate(tables.values()):
        if index:
            print()
        print_rows(table, as_json=False, empty_text=empty_text)


def _format_cell(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, dict):
        return ", ".join(f"{name} {amount:g}" for name, amount in value.items())
    return "" if value is None else str(value)
