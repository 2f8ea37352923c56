"""Selecting delayed mail and moving it back to the outbox."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Any

import pytest

from mtaq.broker.requeue import (
    DEFAULT_DELAY_REASONS,
    DelayReason,
    QueuedMail,
    RequeueFilter,
    mark_for_requeue,
    matches_site,
)
from mtaq.model.amqp_headers import REDELIVERED_HEADER, REQUEUE_HEADER

pytestmark = pytest.mark.compiled


@dataclass
class DelayedMessage:
    """A message in the delay queues."""

    message: dict[str, Any] | bytes
    headers: dict[str, str | int | bool] = field(default_factory=dict)
    queue: str = "outbox.delay.3"
    type: str = ""
    correlation_id: str = ""
    publish_id: str = "amqp-id"
    priority: int = 2
    extra_properties: bytes = b""
    delay_s: float = 0.0

    @property
    def body(self) -> bytes:
        return self.message if isinstance(self.message, bytes) else json.dumps(self.message).encode()


def parked(reason: str, **message: Any) -> DelayedMessage:
    headers: dict[str, str | int | bool] = {
        "parked-reason": reason, "parked-site": "mx1.example.net,mx2.example.net:26", "parked-source": "127.0.0.2",
        "traceparent": "00-a-b-01",
    }  # fmt: skip
    return DelayedMessage({"recipient": "bob@Example.COM", "message-id": "m.1", **message}, headers)


@pytest.mark.parametrize(
    ("waits", "cause"),
    [
        (parked("pause"), "pause"),
        (parked("throttle"), "throttle"),
        (parked("of its own"), "other"),
        (DelayedMessage({"results": [{}], "nextattempt": {"time": "2036-01-01 00:00:00"}}), "retry"),
        (DelayedMessage({"results": [], "nextattempt": {"time": "2036-01-01 00:00:00"}}), "scheduled"),
        (DelayedMessage({"recipient": "a@b.example"}), "other"),
        (DelayedMessage(b"\xff not json"), "other"),
        (DelayedMessage(b"[1]"), "other"),
        (DelayedMessage({"recipient": "a@b.example"}, delay_s=900), "scheduled"),
        (DelayedMessage({"recipient": "a@b.example"}, {"parked-reason": "other"}, delay_s=60), "other"),
    ],
)
def test_reason_for_delay_of_queued_mail_is_read_from_amqp_headers_or_body(
    waits: DelayedMessage, cause: DelayReason
) -> None:
    assert QueuedMail(waits).cause == cause


def test_requeued_message_is_unchanged_except_for_requeue_and_redelivered_headers() -> None:
    waits = parked("pause")
    queue_message = mark_for_requeue(waits)
    assert (queue_message.body, queue_message.publish_id, queue_message.priority) == (waits.body, "amqp-id", 2)
    assert queue_message.headers == {**waits.headers, REDELIVERED_HEADER.name: True, REQUEUE_HEADER.name: True}


@pytest.mark.parametrize(
    ("conditions", "is_meant"),
    [
        ({}, True),
        ({"site": "mx1.example.net"}, True),
        ({"site": "MX1.example.net,mx2.example.net:26"}, True),
        ({"site": "*.example.net"}, True),
        ({"site": "*.net"}, True),
        ({"site": "example.net"}, False),
        ({"site": "x1.example.net"}, False),
        ({"domain": "example.com"}, True),
        ({"domain": "*.com"}, True),
        ({"domain": "*.example.com"}, False),
        ({"domain": "ample.com"}, False),
        ({"source": "127.0.0.2"}, True),
        ({"source": "127.0.0.3"}, False),
        ({"ids": frozenset({"m.1"})}, True),
        ({"ids": frozenset({"m.10"})}, False),
        ({"causes": frozenset({"pause"})}, True),
        ({"causes": frozenset({"retry"})}, False),
        ({"site": "mx1.example.net", "domain": "other.example"}, False),
    ],
)
def test_filter_selects_message_only_if_all_conditions_match(conditions: dict[str, Any], is_meant: bool) -> None:
    assert (RequeueFilter(**conditions).select(parked("pause")) is not None) is is_meant


def test_scheduled_mail_is_not_flushed_by_default() -> None:
    assert "scheduled" not in DEFAULT_DELAY_REASONS
    waits = DelayedMessage({"recipient": "a@b.example", "nextattempt": {"time": "2036-01-01 00:00:00"}})
    assert RequeueFilter().select(waits) is None
    assert RequeueFilter(causes=frozenset({"scheduled"})).select(waits) is not None


def test_mail_with_unknown_destination_site_matches_no_site_filter() -> None:
    assert not matches_site("", "")
    assert not matches_site("*.example", "")
