"""Among many sessions, replies wait for the end of the event loop's turn; none is lost by that."""

from __future__ import annotations

import asyncio

from mtaq.receive.service import REPLY_BATCHING_THRESHOLD
from mtaq.smtp import codes
from tests.unit.receive.scene import Scene


async def with_a_waiting_reply() -> Scene:
    """Not a fixture: the loop would turn before the test begins."""
    scene = Scene().open()
    for _ in range(REPLY_BATCHING_THRESHOLD):
        scene.connect()
    await asyncio.sleep(0)
    scene.client.heard = b""
    scene.connection.data_received(b"NOOP\r\n")
    assert scene.client.heard == b""
    return scene


async def test_replies_come_once_and_in_order() -> None:
    """Also those to two reads of one turn."""
    crowd = await with_a_waiting_reply()
    crowd.connection.data_received(b"RSET\r\n")
    await asyncio.sleep(0)
    assert crowd.client.heard == codes.OK.wire + codes.RESET.wire


async def test_replies_are_written_before_the_close() -> None:
    """Behind QUIT there is no later turn."""
    crowd = await with_a_waiting_reply()
    crowd.connection.data_received(b"QUIT\r\n")
    assert (crowd.client.heard, crowd.client.closed) == (codes.OK.wire + codes.GOODBYE.wire, True)


async def test_a_client_that_has_finished_gets_its_replies() -> None:
    """The event loop closes a connection right behind its end of file."""
    crowd = await with_a_waiting_reply()
    assert not crowd.connection.eof_received()
    assert crowd.client.heard == codes.OK.wire


async def test_a_client_that_is_gone_does_not_cost_others_their_reply() -> None:
    """It was lost between its command and the end of the turn."""
    crowd = await with_a_waiting_reply()
    crowd.connection.connection_lost(None)
    crowd.connect()
    await asyncio.sleep(0)
    assert crowd.client.heard.startswith(b"220 ")


async def test_waiting_for_our_reply_is_not_idling() -> None:
    """A slow broker has used up ``smtp-timeout``, and deadlines are looked at just before the reply is written."""
    crowd = await with_a_waiting_reply()
    now = asyncio.get_running_loop().time()
    crowd.connection.progress.last_activity_at = crowd.connection.progress.replied_at = now - 86400
    crowd.connection.check_deadlines(now)
    assert not crowd.client.closed
