# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""250 after the broker's confirm: publishes every copy of one message.

Success means that each of them is confirmed. Anything else is one failure for the whole transaction; the client
keeps the message and tries again, so recipients whose copy was stored may get it twice, none is lost.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import chain
from typing import Final

from mtaq.broker.port import Broker
from mtaq.model.errors import BrokerUnavailable
from mtaq.model.parcel import Parcel

#: The client gets 451 within 30 s.
TIMEOUT_S: Final = 25.0

#: Unconfirmed JSON of one transaction; more recipients × size than this are published in turn.
WINDOW_BYTES: Final = 32 * 1024 * 1024


async def publish_all(broker: Broker, copies: Iterator[tuple[str, Parcel]]) -> None:
    """
    Publish *copies*, each with the name of its queue, and wait for all confirms.

    They are made one at a time, while there is room in the window.

    Raises:
        TooLarge: The broker does not take so much.
        UnconfirmedPublish: The broker refused one.
        BrokerUnavailable: No broker, or no confirm in time.
    """
    first, second = next(copies, None), next(copies, None)
    if first is None:
        return
    if second is None:  # most mail, and the broker keeps the time: no task and no timer for it
        await broker.publish(*first, timeout_s=TIMEOUT_S)
        return
    waiting: set[asyncio.Task[None]] = set()
    waiting_bytes = 0
    copies = chain((first, second), copies)
    del first, second
    try:
        async with asyncio.timeout(TIMEOUT_S):
            for queue, parcel in copies:
                waiting_bytes += len(parcel.body)
                waiting.add(asyncio.create_task(broker.publish(queue, parcel, timeout_s=TIMEOUT_S)))
                del parcel
                if waiting_bytes >= WINDOW_BYTES:
                    await _all_done(waiting)
                    waiting_bytes = 0
            await _all_done(waiting)
    except TimeoutError as error:
        raise BrokerUnavailable(f"no confirm within {TIMEOUT_S:g} s") from error
    finally:
        for task in waiting:
            task.cancel()


async def _all_done(waiting: set[asyncio.Task[None]]) -> None:
    await asyncio.gather(*waiting)
    waiting.clear()
