# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Publish every copy of a message and wait for the publisher confirms.

If any copy fails, the whole transaction fails and the client retries. Some recipients may then get a duplicate, but no
mail is lost.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import chain
from typing import Final

from mtaq.broker.port import Broker
from mtaq.model.errors import BrokerUnavailable
from mtaq.model.queue_message import QueueMessage

#: Ensures that the client gets a 451 within 30 s.
TIMEOUT_S: Final = 25.0

#: Maximum unconfirmed bytes per transaction; larger transactions are published in batches.
WINDOW_BYTES: Final = 32 * 1024 * 1024


async def publish_all(broker: Broker, copies: Iterator[tuple[str, QueueMessage]]) -> None:
    """Publish ``(queue, message)`` pairs, consuming *copies* lazily, and wait for all confirms.

    Raises:
        TooLarge: A copy exceeds the broker's size limit.
        UnconfirmedPublish: The broker rejected a copy.
        BrokerUnavailable: The broker is down or did not confirm in time.
    """
    first_copy, second_copy = next(copies, None), next(copies, None)
    if first_copy is None:
        return
    if second_copy is None:  # common case: the broker enforces the timeout, so skip the task and timer
        await broker.publish(*first_copy, timeout_s=TIMEOUT_S)
        return
    pending_confirms: set[asyncio.Task[None]] = set()
    pending_bytes = 0
    copies = chain((first_copy, second_copy), copies)
    del first_copy, second_copy
    try:
        async with asyncio.timeout(TIMEOUT_S):
            for queue, message in copies:
                pending_bytes += len(message.body)
                pending_confirms.add(asyncio.create_task(broker.publish(queue, message, timeout_s=TIMEOUT_S)))
                del message
                if pending_bytes >= WINDOW_BYTES:
                    await _wait_for_confirms(pending_confirms)
                    pending_bytes = 0
            await _wait_for_confirms(pending_confirms)
    except TimeoutError as error:
        raise BrokerUnavailable(f"the broker did not confirm the message within {TIMEOUT_S:g} s") from error
    finally:
        for task in pending_confirms:
            task.cancel()


async def _wait_for_confirms(pending_confirms: set[asyncio.Task[None]]) -> None:
    await asyncio.gather(*pending_confirms)
    pending_confirms.clear()
