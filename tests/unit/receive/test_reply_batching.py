"""With many sessions, replies are batched until the end of the event loop iteration."""

from __future__ import annotations

import asyncio

import pytest

from mtaq.protocols.smtp import codes
from mtaq.receive.connection import REPLY_BATCHING_THRESHOLD
from tests.unit.receive.harness import Harness

pytestmark = pytest.mark.compiled


async def with_a_waiting_reply() -> Harness:
    """Return a harness with a batched reply. A fixture would let the loop flush it before the test starts."""
    harness = Harness().open()
    for _ in range(REPLY_BATCHING_THRESHOLD):
        harness.connect()
    await asyncio.sleep(0)
    harness.client.received = b""
    harness.connection.data_received(b"NOOP\r\n")
    assert harness.client.received == b""
    return harness


async def test_batched_replies_are_sent_once_and_in_order() -> None:
    harness = await with_a_waiting_reply()
    harness.connection.data_received(b"RSET\r\n")
    await asyncio.sleep(0)
    assert harness.client.received == codes.OK.wire + codes.RESET.wire


async def test_batched_replies_are_flushed_before_close() -> None:
    harness = await with_a_waiting_reply()
    harness.connection.data_received(b"QUIT\r\n")
    assert (harness.client.received, harness.client.closed) == (codes.OK.wire + codes.GOODBYE.wire, True)


async def test_batched_replies_are_flushed_on_eof() -> None:
    harness = await with_a_waiting_reply()
    assert not harness.connection.eof_received()
    assert harness.client.received == codes.OK.wire


async def test_disconnected_client_does_not_affect_other_batched_replies() -> None:
    harness = await with_a_waiting_reply()
    harness.connection.connection_lost(None)
    harness.connect()
    await asyncio.sleep(0)
    assert harness.client.received.startswith(b"220 ")


async def test_waiting_for_batched_reply_does_not_count_as_idle() -> None:
    harness = await with_a_waiting_reply()
    now = asyncio.get_running_loop().time()
    harness.connection.progress.last_activity_at = harness.connection.progress.replied_at = now - 86400
    harness.connection.check_deadlines(now)
    assert not harness.client.closed
