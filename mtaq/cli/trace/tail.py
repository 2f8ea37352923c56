"""``mtaq tail``: follow message events live, optionally filtered.

It reads the history files, so it adds no load to the relay and works with any application log setting. It must run as
root or as the service user. If events arrive too fast to read, some are skipped and only counted.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Callable

from mtaq.cli.parser import Subparsers
from mtaq.cli.settings import load_or_exit
from mtaq.cli.shared_history import SharedHistory
from mtaq.cli.terminal import sanitize_text
from mtaq.cli.trace.search_terms import add_search_command, parse_query_or_exit
from mtaq.model.times import utc_now
from mtaq.runtime import exits
from mtaq.runtime.logs import history_directory
from mtaq.storage.history.files import HistoryFollower
from mtaq.telemetry.events import Record
from mtaq.telemetry.query import Query

POLL_INTERVAL_S = 0.5
#: Maximum lines shown per poll, and the number of past events shown at startup.
MAX_LINES = 100
INITIAL_LINES = 10
_MAX_LINE_LENGTH = 400


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``tail`` command."""
    parser = add_search_command(subparsers, "tail", _run_tail)
    parser.add_argument(
        "words", metavar="WORD", nargs="*", help=("search terms, such as event:deferred site:example -to:ann@")
    )


def _run_tail(args: argparse.Namespace) -> int:
    query = parse_query_or_exit("tail", args.words, now=utc_now())
    settings = load_or_exit(args)
    if not settings.log.history_size:
        print(
            "mtaq tail: the history is disabled (history-size is 0); see the application log instead", file=sys.stderr
        )
        return exits.UNAVAILABLE
    print_record = _print_event_json if args.json else _print_event
    with SharedHistory(settings) as shared_history:
        shared_history.refresh()
        follower = HistoryFollower(history_directory(settings), include_recent=True)
        _print_matching_events(
            follower.read(), query, print_record, limit=MAX_LINES if query.since is not None else INITIAL_LINES
        )
        while True:
            time.sleep(POLL_INTERVAL_S)
            shared_history.keep_fresh()
            omitted_count = _print_matching_events(follower.read(), query, print_record, limit=MAX_LINES)
            if omitted_count:
                print(
                    f"mtaq: {omitted_count} more are not shown; add a search term to narrow the output", file=sys.stderr
                )


def _print_matching_events(
    records: list[Record], query: Query, print_record: Callable[[Record], None], *, limit: int
) -> int:
    """Show the newest *limit* records that match *query*, and return the number omitted."""
    matching_records = [record for record in records if query.matches(record)]
    for record in matching_records[-limit:]:
        print_record(record)
    sys.stdout.flush()
    return max(0, len(matching_records) - limit)


def _print_event_json(record: Record) -> None:
    print(json.dumps(record, ensure_ascii=False))


def _print_event(record: Record) -> None:
    print(sanitize_text(format_event(record)))


def format_event(record: Record) -> str:
    """Format an event as one line: time, event, addresses, host and reply."""
    timestamp = str(record.get("at", "")).partition("T")[2][:12]
    event = str(record.get("event", "")).removeprefix("delivery.").removeprefix("message.")
    addresses = f"{record.get('reverse_path') or '<>'} to {record.get('forward_path') or '?'}"
    if "reverse_path" not in record:
        addresses = str(record.get("forward_path") or record.get("peer_ip") or "")
    host = record.get("mx_host") or record.get("site") or record.get("helo") or ""
    parts = [record.get(name) for name in ("reply_code", "enhanced_code", "reply_text", "reason")]
    reply = " ".join(str(part) for part in parts if part not in (None, ""))
    subject = f"“{record['subject']}”" if record.get("subject") else ""
    duration = f"{record['duration_ms']:.0f} ms" if isinstance(record.get("duration_ms"), int | float) else ""
    ids = dict.fromkeys((record.get("message_id"), record.get("copy_id")))
    details = "  ".join(str(part) for part in (addresses, subject, host, reply, duration, *ids) if part)
    return f"{timestamp}  {event:<10} {details}"[:_MAX_LINE_LENGTH]
