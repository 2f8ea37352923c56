"""``mtaq trace``: show a message's history, with a plain-language explanation to pass on to customers."""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Sequence
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

from mtaq.broker.port import Broker
from mtaq.broker.requeue import QueuedMail
from mtaq.broker.setup import is_embedded
from mtaq.cli.helpers import read_database
from mtaq.cli.parser import Subparsers
from mtaq.cli.queue.helpers import find_custom_queues, run_with_broker
from mtaq.cli.settings import load_or_exit
from mtaq.cli.shared_history import SharedHistory
from mtaq.cli.terminal import print_error, sanitize_text
from mtaq.cli.trace.log_search import list_rotated_files, search
from mtaq.cli.trace.output import print_traces
from mtaq.cli.trace.search_terms import add_search_command, parse_query_or_exit
from mtaq.config import Settings
from mtaq.model.amqp_headers import DEAD_REASON_HEADER, FAILURE_HEADER, PARKED_UNTIL_HEADER
from mtaq.model.errors import BrokerError
from mtaq.model.queue_message import ScannedMessage
from mtaq.model.times import format_time, utc_now
from mtaq.protocols.smtp.grammar import parse_mailbox
from mtaq.rules.suppression_store import SuppressionStore
from mtaq.rules.values import normalize_address
from mtaq.runtime import exits
from mtaq.runtime.logs import history_directory
from mtaq.storage.history.fields import describe_content, describe_envelope
from mtaq.storage.history.lookup import find_traces, list_prefilter_strings, select_newest_ids
from mtaq.storage.history.writer import WRITE_INTERVAL_S
from mtaq.storage.stores import open_stores
from mtaq.telemetry.copy_events import get_copy_id
from mtaq.telemetry.events import Record
from mtaq.telemetry.message_trace import build_traces
from mtaq.telemetry.query import Query
from mtaq.telemetry.trace_types import MessageTrace

MAX_TRACES = 20


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``trace`` command."""
    parser = add_search_command(subparsers, "trace", _run_trace)
    parser.add_argument("words", metavar="ADDRESS|ID", nargs="*", help="an address, an ID or other search terms")
    parser.add_argument(
        "--queues",
        action="store_true",
        help="also scan the outbox, delay and dead-letter queues, and your scripts' own queues",
    )
    parser.add_argument(
        "--log", dest="logs", metavar="FILE", action="append", default=[], help=("also search this log file")
    )


def _run_trace(args: argparse.Namespace) -> int:
    query = parse_query_or_exit("trace", args.words, now=utc_now())
    settings = load_or_exit(args)
    if not query.terms:
        return print_error("trace", "expected an address or a message ID", exits.USAGE)
    directory = history_directory(settings)
    with SharedHistory(settings) as shared_history:
        shared_history.refresh()
        history = find_traces(directory, query, limit=MAX_TRACES)
        if not history.traces:  # a very recent event may not have been written yet
            time.sleep(1.2 * (WRITE_INTERVAL_S + open_stores(settings).history_delay_s))
            shared_history.refresh()
            history = find_traces(directory, query, limit=MAX_TRACES)
        can_read_rules = not shared_history.is_database_down  # an outage must not hide the local history
    traces, lines = list(history.traces), [{"file": str(directory), **record} for record in history.records]
    paths: list[Path] = []
    if args.logs or not traces:
        paths = [path for log in [*log_files(settings), *map(Path, args.logs)] for path in list_rotated_files(log)]
        log_records = _search_logs(paths, query)
        lines = log_records + lines
        traces = traces or build_traces(log_records)[-MAX_TRACES:]
    queued_rows = (
        run_with_broker(args, lambda settings, broker: _search_queues(settings, broker, query)) if args.queues else []
    )
    recipients = sorted({*(trace.recipient for trace in traces), *(row["recipient"] for row in queued_rows)} - {""})
    suppressed_recipients = [name for name in recipients if can_read_rules and _is_suppressed(settings, name)]
    if args.json:
        traces_json = [_trace_to_json(trace) for trace in traces]
        report: dict[str, object] = {
            "stories": traces_json,
            "lines": lines,
            "waits": queued_rows,
            "suppressed": suppressed_recipients,
        }
        report |= {"truncated": history.is_truncated}
        print(json.dumps(report, indent=2, ensure_ascii=False, default=datetime.isoformat))
    else:
        notes = [
            f"{queued_message['message-id'] or queued_message['copy-id']} for {queued_message['recipient']} "
            f"is waiting in {_format_location(queued_message)}"
            for queued_message in queued_rows
        ]
        print_traces(traces, [*notes, *(f"{name} is on the suppression list" for name in suppressed_recipients)])
        if history.is_truncated:
            print("mtaq: there may be older matches; narrow the search with a term such as since:2d", file=sys.stderr)
        if not traces and not queued_rows:
            searched_paths = ", ".join(map(str, [directory, *paths]))
            print(
                sanitize_text(f"mtaq: no messages found for {' '.join(args.words)} (searched {searched_paths})"),
                file=sys.stderr,
            )
    return exits.OK if traces or queued_rows else exits.FAILURE


def _trace_to_json(trace: MessageTrace) -> dict[str, Any]:
    steps = [step._asdict() | {"changed": [change._asdict() for change in step.changed]} for step in trace.steps]
    return trace._asdict() | {"steps": steps}


def log_files(settings: Settings) -> list[Path]:
    """Return the paths of the configured log files."""
    return [Path(target) for target in settings.log.application_log if target.startswith("/")]


def _search_logs(paths: Sequence[Path], query: Query) -> list[Record]:
    """Return all log records of the newest messages that match *query*."""
    hits = search(paths, list_prefilter_strings(query), query.matches)
    _, ids = select_newest_ids([line.record for line in hits.lines], MAX_TRACES)
    related_hits = search(paths, ids) if ids else hits
    for problem in dict.fromkeys([*hits.problems, *related_hits.problems]):
        print(f"mtaq: {problem}", file=sys.stderr)
    rejection_lines = [line for line in hits.lines if not get_copy_id(line.record)]
    return [{"file": line.file, **line.record} for line in [*rejection_lines, *(related_hits.lines if ids else ())]]


async def _search_queues(settings: Settings, broker: Broker, query: Query) -> list[dict[str, Any]]:
    """Find matching messages in the outbox, its delay queues, the dead-letter queue and the scripts' own queues."""
    outbox, dead_letter_queue = settings.queues.rabbitmq_outbox, settings.queues.rabbitmq_dead
    rows: list[dict[str, Any]] = []
    search_strings = [text.encode() for text in list_prefilter_strings(query)]

    def visit(message: ScannedMessage) -> None:
        mail = QueuedMail(message)
        searchable_bytes = message.body.lower() + f"{message.correlation_id} {mail.copy_id}".lower().encode()
        if searchable_bytes.isascii() and not any(text in searchable_bytes for text in search_strings):
            return
        known_fields = describe_envelope(mail.properties) | describe_content(mail.properties)
        if query.matches({"at": utc_now(), **known_fields, "message_id": mail.id, "copy_id": mail.copy_id}):
            rows.append(_build_queued_row(mail))

    await broker.scan(outbox, visit, delayed=True)
    await broker.scan(outbox, visit)
    await broker.scan(dead_letter_queue, visit)
    for queue in await find_custom_queues(settings, broker):
        try:
            if is_embedded(settings):  # where retries of `mtaq script` are delayed in their own queue
                await broker.scan(queue, visit, delayed=True)
            await broker.scan(queue, visit)
        except BrokerError as error:  # the broker user may not be allowed to read it
            print(sanitize_text(f"mtaq: cannot search queue {queue}: {error}"), file=sys.stderr)
    return rows


def _build_queued_row(mail: QueuedMail) -> dict[str, Any]:
    next_attempt = mail.properties.get("nextattempt")
    next_attempt_at = PARKED_UNTIL_HEADER.read_text(mail.headers) or (
        next_attempt.get("time") if isinstance(next_attempt, dict) else None
    )
    if not next_attempt_at and mail.raw.delay_s > 0:
        next_attempt_at = format_time(utc_now() + timedelta(seconds=mail.raw.delay_s))
    return {
        "queue": mail.raw.queue,
        "message-id": mail.id,
        "copy-id": mail.copy_id,
        "recipient": mail.recipient,
        "cause": mail.cause,
        "until": next_attempt_at,
        "attempts": len(mail.properties.get("results") or ()),
        "reason": DEAD_REASON_HEADER.read(mail.headers) or FAILURE_HEADER.read(mail.headers) or None,
    }


def _format_location(row: dict[str, Any]) -> str:
    reason = row["reason"] or row["cause"]
    return (
        str(row["queue"])
        + ("" if reason == "other" else f": {reason}")
        + (f"{', waiting' if row['reason'] else ''} until {row['until']}" if row["until"] else "")
    )


def _is_suppressed(settings: Settings, recipient: str) -> bool:
    """Return whether any suppression matches *recipient*, regardless of sender and tag."""
    try:
        address = normalize_address(parse_mailbox(recipient, strict=False, smtputf8=True))
    except ValueError:
        return False
    return read_database(settings, lambda database: bool(SuppressionStore(database).find_matching(address, utc_now())))
