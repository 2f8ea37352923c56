"""Short-lived broker connections for commands and diagnostics."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator

from mtaq.broker.port import Broker
from mtaq.config import Settings
from mtaq.model.errors import BrokerUnavailable

CONNECT_TIMEOUT_S = 15.0


@contextlib.asynccontextmanager
async def connection(settings: Settings, *, polls: bool = False) -> AsyncIterator[Broker]:
    """Connect to the broker for the duration of the block. For *polls*, see ``create_broker``.

    Raises:
        BrokerUnavailable: The broker is unreachable.
    """
    from mtaq.broker.setup import create_broker  # slow to import, and not needed for --help

    if not logging.getLogger().handlers:
        logging.getLogger().addHandler(logging.NullHandler())  # our errors already include the library's messages
    broker = create_broker(settings, "command line", polls=polls)
    try:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await broker.start()
        except TimeoutError:
            raise BrokerUnavailable(f"the broker did not respond within {CONNECT_TIMEOUT_S:g} s") from None
        yield broker
    finally:
        await broker.close()
