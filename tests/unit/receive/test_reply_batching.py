"""With many sessions, replies are batched until the end of the event loop iteration."""

from __future__ import annotations

import asyncio

import pytest

from mtaq.receive.service import REPLY_BATCHING_THRESHOLD
from mtaq.smtp import codes
from tests.unit.receive.harness import Harness

pytestmark = pytest.mark.compiled


async def with_a_waiting_reply() -> Harness:
    """Return a scene with a batched reply. A fixture would let the loop flush it before the test starts."""
    harness = Harness().open()
    for _ in range(REPLY_BATCHING_THRESHOLD):
        harness.connect()
    await asyncio.sleep(0)
    harness.client.received = b""
    harness.connection.data_received(b"NOOP\r\n")
    assert harness.client.received == b""
    return harness


async def test_batched_replies_are_sent_once_and_in_order() -> None:
    crowd = await with_a_waiting_reply()
    crowd.connection.data_received(b"RSET\r\n")
    await asyncio.sleep(0)
    assert crowd.client.received == codes.OK.wire + codes.RESET.wire


async def test_batched_replies_are_flushed_before_close() -> None:
    crowd = await with_a_waiting_reply()
    crowd.connection.data_received(b"QUIT\r\n")
    assert (crowd.client.received, crowd.client.closed) == (codes.OK.wire + codes.GOODBYE.wire, True)


async def test_batched_replies_are_flushed_on_eof() -> None:
    crowd = await with_a_waiting_reply()
    assert not crowd.connection.eof_received()
    assert crowd.client.received == codes.OK.wire


async def test_disconnected_client_does_not_affect_other_batched_replies() -> None:
    crowd = await with_a_waiting_reply()
    crowd.connection.connection_lost(None)
    crowd.connect()
    await asyncio.sleep(0)
    assert crowd.client.received.startswith(b"220 ")


async def test_waiting_for_batched_reply_does_not_count_as_idle() -> None:
    crowd = await with_a_waiting_reply()
    now = asyncio.get_running_loop().time()
    crowd.connection.progress.last_activity_at = crowd.connection.progress.replied_at = now - 86400
    crowd.connection.check_deadlines(now)
    assert not crowd.client.closed
