"""``mtaq tail``: follow message events live, optionally filtered.

It reads the history files, so it adds no load to the relay and works with any application log setting. It must run as
root or as the service user. Events beyond a readable rate are counted instead of shown.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Callable

from mtaq.cli import exits
from mtaq.cli.filter_words import add_filter_verb, query_of
from mtaq.cli.logs import history_folder
from mtaq.cli.parser import Subparsers
from mtaq.cli.settings import load_or_exit
from mtaq.cli.terminal import plain
from mtaq.model.times import utc_now
from mtaq.telemetry.events import Record
from mtaq.telemetry.history_files import Follower
from mtaq.telemetry.query import Query

READ_EVERY_S = 0.5
#: Maximum lines shown per poll, and the number of past events shown at startup.
MOST_LINES = 100
PAST_LINES = 10
_LONGEST = 400


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``tail`` command."""
    parser = add_filter_verb(subparsers, "tail", _tail, "follow message events live, optionally filtered")
    parser.add_argument(
        "words", metavar="WORD", nargs="*", help=("search terms, such as event:deferred site:example -to:ann@")
    )


def _tail(args: argparse.Namespace) -> int:
    query = query_of("tail", args.words, now=utc_now())
    settings = load_or_exit(args)
    if not settings.log.history_size:
        print(
            "mtaq tail: the history is disabled (history-size is 0); see the application log instead", file=sys.stderr
        )
        return exits.UNAVAILABLE
    follower = Follower(history_folder(settings), is_past_wanted=True)
    show = _show_json if args.json else _show
    _some(follower.read(), query, show, most=MOST_LINES if query.since is not None else PAST_LINES)
    while True:
        time.sleep(READ_EVERY_S)
        left_out = _some(follower.read(), query, show, most=MOST_LINES)
        if left_out:
            print(f"mtaq: {left_out} more are not shown; add a search term to narrow the output", file=sys.stderr)


def _some(records: list[Record], query: Query, show: Callable[[Record], None], *, most: int) -> int:
    """Show the newest *limit* records that match *query*, and return the number omitted."""
    chosen = [record for record in records if query.matches(record)]
    for record in chosen[-most:]:
        show(record)
    sys.stdout.flush()
    return max(0, len(chosen) - most)


def _show_json(record: Record) -> None:
    print(json.dumps(record, ensure_ascii=False))


def _show(record: Record) -> None:
    print(plain(line_of(record)))


def line_of(record: Record) -> str:
    """Format an event as one line: time, event, addresses, host and reply."""
    at = str(record.get("at", "")).partition("T")[2][:12]
    what = str(record.get("event", "")).removeprefix("delivery.").removeprefix("message.")
    who = f"{record.get('reverse_path') or '<>'} to {record.get('forward_path') or '?'}"
    if "reverse_path" not in record:
        who = str(record.get("forward_path") or record.get("peer_ip") or "")
    host = record.get("mx_host") or record.get("site") or record.get("helo") or ""
    parts = [record.get(name) for name in ("reply_code", "enhanced_code", "reply_text", "reason")]
    said = " ".join(str(part) for part in parts if part not in (None, ""))
    subject = f"“{record['subject']}”" if record.get("subject") else ""
    took = f"{record['duration_ms']:.0f} ms" if isinstance(record.get("duration_ms"), int | float) else ""
    told = "  ".join(str(part) for part in (who, subject, host, said, took, record.get("message_id")) if part)
    return f"{at}  {what:<10} {told}"[:_LONGEST]
