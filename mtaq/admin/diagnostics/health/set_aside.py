"""Read the mail that scripts have set aside: held for approval, or waiting for a retry after an exception."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace

from mtaq.admin.diagnostics.health.processes import TIMEOUT_S
from mtaq.admin.script_retries import ScriptFailures, list_retry_queues, read_script_failures
from mtaq.broker.connect import connection
from mtaq.broker.port import Broker
from mtaq.broker.retry_queues import RetryQueues
from mtaq.config import Settings
from mtaq.model.errors import BrokerError, MtaqError
from mtaq.model.script_decision import is_held

#: Held mail is counted among this many messages at the head of the dead-letter queue.
MAX_SAMPLED = 1000
READ_INTERVAL_S = 10.0
#: RabbitMQ logs an error when two processes list the queues at the same moment, so look for new scripts less often.
LIST_INTERVAL_S = 120.0
#: A dead-letter queue whose depth has not changed is counted again after this long.
_RECOUNT_INTERVAL_S = 300.0


@dataclass(frozen=True, slots=True)
class SetAside:
    """The mail that scripts have set aside.

    Attributes:
        held: The held messages among the first ``MAX_SAMPLED`` in the dead-letter queue.
        dead_depth: The depth of that queue at ``counted_at``.
    """

    failures: Sequence[ScriptFailures] = ()
    read_at: float = 0.0
    scripts: Sequence[RetryQueues] = ()
    listed_at: float = 0.0
    held: int = 0
    dead_depth: int = 0
    counted_at: float = 0.0


async def read_set_aside(
    settings: Settings, broker: Broker | None, dead_depth: int, previous: SetAside, *, is_console: bool
) -> SetAside:
    """Refresh *previous* if it is due. Whatever cannot be read keeps its earlier value.

    The console asks too often to count held mail after each change, but lists the queues through *broker* anyway.
    """
    now = time.time()
    if 0 <= now - previous.read_at < READ_INTERVAL_S and (is_console or dead_depth == previous.dead_depth):
        return previous
    found = replace(previous, read_at=now)
    with contextlib.suppress(MtaqError, OSError):  # reading the depths reports an outage
        async with asyncio.timeout(TIMEOUT_S + 1), asyncio.timeout(TIMEOUT_S), contextlib.AsyncExitStack() as stack:
            if broker is None:
                broker = await stack.enter_async_context(connection(settings, polls=True))
            if is_console or not 0 <= now - found.listed_at < LIST_INTERVAL_S:
                with contextlib.suppress(BrokerError):  # a restricted user may not list queues
                    scripts = await list_retry_queues(settings, broker, allow_cached=True)
                    found = replace(found, scripts=scripts, listed_at=now)
            found = replace(found, failures=await read_script_failures(broker, found.scripts))
            if dead_depth != found.dead_depth or not 0 <= now - found.counted_at < _RECOUNT_INTERVAL_S:
                held = await _count_held(broker, settings.queues.rabbitmq_dead, min(dead_depth, MAX_SAMPLED))
                if held is not None:
                    found = replace(found, held=held, dead_depth=dead_depth, counted_at=now)
    return found


async def _count_held(broker: Broker, queue: str, limit: int) -> int | None:
    """Count the held mail among the first *limit* messages; ``None`` if another reader has some of them."""
    flags: list[bool] = []
    if limit:
        await broker.scan(queue, lambda message: flags.append(is_held(message.body)), limit=limit)
    return sum(flags) if len(flags) >= limit else None
