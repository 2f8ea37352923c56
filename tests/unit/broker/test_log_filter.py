"""Filtering of the AMQP libraries' log messages during a broker outage."""

from __future__ import annotations

import logging
import sys

import pytest
from aiormq.exceptions import AMQPConnectionError, ConnectionClosed

from mtaq.broker.rabbitmq.log_filter import SUPPRESS_REPEATS_S, OutageFilter

pytestmark = pytest.mark.compiled


class Clock:
    now = 1000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def logged(clock: Clock) -> list[str]:
    """The messages that pass the filter."""
    return []


@pytest.fixture
def logger(clock: Clock, logged: list[str]) -> logging.Logger:
    class RecordingHandler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            logged.append(record.getMessage() + (" with traceback" if record.exc_info else ""))

    logger = logging.Logger("library")
    logger.addFilter(OutageFilter(clock))
    logger.addHandler(RecordingHandler())
    return logger


def attempt(logger: logging.Logger, reason: str = "refused") -> None:
    """Log what the libraries log on every connection attempt."""
    logger.error("error when creating transport: %r", ConnectionRefusedError(reason))
    logger.warning('Connection attempt to "%s" failed: %s. Reconnecting after %r seconds.', "amqp://b", reason, 1)


def test_repeated_connection_errors_are_logged_once_per_interval(
    logger: logging.Logger, logged: list[str], clock: Clock
) -> None:
    for _ in range(60):
        attempt(logger)
        clock.now += 1
    assert logged == ['Connection attempt to "amqp://b" failed: refused. Reconnecting after 1 seconds.']
    attempt(logger, "login refused")
    assert len(logged) == 2
    clock.now += SUPPRESS_REPEATS_S
    attempt(logger)
    assert len(logged) == 3


def test_lost_connection_is_logged_once_without_traceback(logger: logging.Logger, logged: list[str]) -> None:
    for _ in range(2):
        try:
            raise AMQPConnectionError("Server connection reset")
        except AMQPConnectionError:
            logger.warning("Cancelling cause reader exited abnormally", exc_info=sys.exc_info())
    assert logged == ["connection lost: Server connection reset"]


def test_connection_closed_by_broker_is_logged_once(logger: logging.Logger, logged: list[str]) -> None:
    logger.error('Unexpected connection close from remote "%s", %s', "amqp://b", "CONNECTION_FORCED")
    logger.warning(
        "Cancelling cause reader exited abnormally", exc_info=(ConnectionClosed, ConnectionClosed(320, "x"), None)
    )
    assert logged == ['Unexpected connection close from remote "amqp://b", CONNECTION_FORCED']


def test_amqp_library_log_messages_are_rewritten_without_reprs_or_credentials(
    logger: logging.Logger, logged: list[str], clock: Clock
) -> None:
    connection = "amqp://guest:******@rabbit2:5672/%2F?heartbeat=30"
    logger.error(
        'Unexpected connection close from remote "%s", Connection.Close(reply_code=%r, reply_text=%r)',
        connection, 541, "INTERNAL_ERROR - a\nb",
    )  # fmt: skip
    for _ in range(2):  # once for each connection of the process
        logger.warning("Connection %r was blocked by: %r", connection, "low on memory")
    logger.warning("Connection %r was unblocked", connection)
    logger.warning("Server connection %r was stuck. No frames were received in %d seconds.", connection, 90)
    logger.warning("Closing channel %r because RPC call %s cancelled", "1", "Queue.Declare")
    logger.warning("Consumer %r cancelled by the broker on %r", "c", "1")
    assert logged == [
        "connection lost: amqp://rabbit2:5672 closed it: INTERNAL_ERROR - a b",
        "amqp://rabbit2:5672 is blocking publishers: low on memory",
        "amqp://rabbit2:5672 is accepting messages again",
        "connection lost: no response from amqp://rabbit2:5672 in 90 seconds",
    ]
    clock.now += 60
    logger.warning("Connection %r was blocked by: %r", connection, "low on memory")
    assert len(logged) == 5


def test_unexpected_errors_are_always_logged_with_traceback(logger: logging.Logger, logged: list[str]) -> None:
    for _ in range(2):
        logger.error("Unexpected frame %r", "x")
        try:
            raise KeyError("x")
        except KeyError:
            logger.exception("Unhandled return callback exception")
    assert logged == ["Unexpected frame 'x'", "Unhandled return callback exception with traceback"] * 2


def test_cache_of_repeated_log_messages_is_bounded(logger: logging.Logger, logged: list[str]) -> None:
    for number in range(1000):
        attempt(logger, str(number))
    assert len(logged) == 1000
    assert len(logger.filters[0]._logged_at) <= 100  # type: ignore[union-attr]  # it is our filter
