"""``mtaq alert test``: send a test alert to each target in ``alert-url``."""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
from pathlib import Path

from mtaq.admin.alerts.sending import describe_target, send_notification
from mtaq.admin.diagnostics.health.instance_settings import list_alert_urls, query_settings
from mtaq.cli.helpers import add_command
from mtaq.cli.parser import Subparsers
from mtaq.cli.settings import load_or_exit
from mtaq.config import Settings
from mtaq.runtime import exits


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register ``alert`` and its subcommand."""
    summary = "test the targets in alert-url"
    commands = subparsers.add_parser("alert", help=summary, description=summary).add_subparsers(
        required=True, metavar="COMMAND", title="commands"
    )
    add_command(commands, "test", _test, "send a test alert to each target; exits with 1 unless all of them accept it")


def _test(args: argparse.Namespace) -> int:
    settings = load_or_exit(args)
    running_settings = asyncio.run(query_settings(Path(settings.process.run_directory)))
    running_urls = list_alert_urls(running_settings)
    urls = list(settings.alerts.alert_url) or running_urls
    if not urls:
        print("mtaq: alert-url is not set", file=sys.stderr)
        return exits.CONFIG
    errors = asyncio.run(_send_to_all(settings, urls))
    targets = [describe_target(url, number) for number, url in enumerate(urls, 1)]
    rows = [
        {"target": target, "sent": not error, "error": error} for target, error in zip(targets, errors, strict=True)
    ]
    if args.json:
        print(json.dumps(rows))
    else:
        for row in rows:
            print(f"target {row['target']}: {'sent' if row['sent'] else 'failed: '}{row['error']}")
    if running_settings and not set(urls) <= set(running_urls):
        print("warning: the running relay does not use this alert-url yet; run `mtaq reload`", file=sys.stderr)
    return exits.FAILURE if any(errors) else exits.OK


async def _send_to_all(settings: Settings, urls: list[str]) -> list[str]:
    host = settings.process.server_id
    body = f"This is a test of mtaq's alerts on {host}. Nothing is wrong."
    return [await send_notification(url, "resolved", f"[{host}] Test alert", body) for url in urls]
