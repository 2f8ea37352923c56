"""Forwarding library log messages to the event log."""

from __future__ import annotations

import logging

import pytest

from mtaq.telemetry.libraries import LibraryHandler, capture_library_logs

pytestmark = pytest.mark.compiled


class Events:
    """An event log that records the fields of each event."""

    def __init__(self) -> None:
        self.said = []

    def write(self, _event, **fields):
        self.said.append(fields)


@pytest.fixture
def events():
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    kept = Events()
    root.handlers = []
    capture_library_logs(kept)
    yield kept
    root.handlers, root.level = handlers, level


def test_only_library_warnings_and_above_reach_the_event_log(events):
    logging.getLogger("aiormq").info("hello")
    logging.getLogger("aiormq").warning("lost %s", "it")
    assert events.said == [{"logger": "aiormq", "reason": "lost it"}]


def test_passwords_in_urls_are_masked(events):
    try:
        raise ConnectionError("cannot reach amqp://u:hunter2@host/")
    except ConnectionError:
        logging.getLogger("aiormq").exception("lost amqp://u:hunter2@host/")
    assert "hunter2" not in str(events.said)
    assert "amqp://u:***@host/" in events.said[0]["reason"]
    assert "ConnectionError" in events.said[0]["error"]


def test_bad_format_arguments_do_not_raise(events):
    record = logging.LogRecord("x", logging.WARNING, __file__, 1, "%d things", ("no number",), None)
    LibraryHandler(events).handle(record)
    assert events.said == [{"logger": "x", "reason": "%d things"}]
