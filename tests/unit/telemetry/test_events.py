"""The event log."""

from __future__ import annotations

import ast
from collections import defaultdict
from datetime import UTC, datetime
from typing import get_args

import pytest

from mtaq.config.message_checks import Check
from mtaq.telemetry import event_types
from mtaq.telemetry.event_types import BROKER_LOST, EVENTS, LEVELS, MESSAGE_ACCEPTED, Event, Fields
from mtaq.telemetry.events import EventLog
from tests.support.sources import SOURCES, parse_file

pytestmark = pytest.mark.compiled

AT = datetime(2026, 11, 21, 9, 30, tzinfo=UTC)


class RecordingSink:
    """A sink that keeps records."""

    def __init__(self) -> None:
        self.records = []

    def write(self, level, record):
        self.records.append((level, record))


@pytest.fixture
def sink():
    return RecordingSink()


@pytest.fixture
def events(sink):
    return EventLog(sink, node="relay1", clock=lambda: AT, level="debug")


def test_record_has_time_event_level_node_and_fields(events, sink):
    events.write(BROKER_LOST, reason="because")
    expected = {"at": AT, "event": "broker.lost", "level": "error", "node": "relay1", "reason": "because"}
    assert sink.records == [(LEVELS["error"], expected)]


def test_every_declared_field_is_used_by_an_event():
    assert set(Fields.__annotations__) == {name for event in EVENTS for name in event.fields.split()}


CONSTANTS = {name for name, value in vars(event_types).items() if isinstance(value, Event)}


def passed():
    """Return, for each event constant, the fields that the source passes by name and those that it may pass with
    ``**``. The latter are all field names that appear as strings in the module. A call that takes its event from a
    table counts for every event in that module.
    """
    named, possible = defaultdict(set), defaultdict(set)
    checks = {name.replace("-", "_") for name in get_args(Check)}
    for path in SOURCES:
        nodes = list(ast.walk(parse_file(path)))
        strings = {node.value for node in nodes if isinstance(node, ast.Constant)} & {*Fields.__annotations__}
        constants = {node.id for node in nodes if isinstance(node, ast.Name)} & CONSTANTS
        for node in nodes:
            if not isinstance(node, ast.Call) or not isinstance(node.func, ast.Attribute):
                continue
            if node.func.attr not in ("write", "bug"):
                continue
            first = {"BUG"} if node.func.attr == "bug" else {ast.unparse(argument) for argument in node.args[:1]}
            for event in first & CONSTANTS or constants:
                named[event] |= {keyword.arg for keyword in node.keywords if keyword.arg}
                if event == "BUG" or any(keyword.arg is None for keyword in node.keywords):
                    possible[event] |= strings | checks | {"error", "traceback"}
        if any(isinstance(node, ast.Name) and node.id == "record_events" for node in nodes):
            for event in constants:  # written to the history as complete records
                named.setdefault(event, set())
                possible[event] |= {*Fields.__annotations__}
    return named, possible


@pytest.mark.slow
def test_event_declarations_match_fields_passed_in_source():
    named, possible = passed()
    declared = {name: set(getattr(event_types, name).fields.split()) for name in CONSTANTS}
    assert set(named) == CONSTANTS
    assert [name for name in CONSTANTS if not named[name] <= declared[name] <= named[name] | possible[name]] == []


def test_none_fields_are_omitted_but_empty_ones_are_kept(events, sink):
    events.write(MESSAGE_ACCEPTED, reverse_path="", helo=None)
    record = sink.records[0][1]
    assert record["reverse_path"] == ""
    assert "helo" not in record


@pytest.mark.parametrize("lowest", LEVELS)
def test_events_below_log_level_are_dropped(events, sink, lowest):
    events.set_level(lowest)
    for event in EVENTS:
        events.write(event)
    assert {record["event"] for _, record in sink.records} == {
        event.name for event in EVENTS if event.level >= LEVELS[lowest]
    }


def test_unexpected_exception_is_logged_with_truncated_error_and_traceback(events, sink):
    def fail(depth):
        if depth == 0:
            raise RuntimeError("no such luck " + "x" * 20_000)
        fail(depth - 1)

    with pytest.raises(RuntimeError) as caught:
        fail(3)
    events.bug(caught.value, session_id="s1")
    record = sink.records[0][1]
    assert record["error"].startswith("RuntimeError: no such luck")
    assert record["session_id"] == "s1"
    assert len(record["traceback"]) <= 8000
    assert len(record["error"]) <= 8000
