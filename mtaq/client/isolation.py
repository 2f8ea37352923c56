"""Find and dead-letter a message that kills the script, without blaming the messages that were prefetched with it.

A dead process reports nothing, so the evidence is what the broker redelivers, which it does in the original order.

1. Messages that were interrupted repeatedly are republished as *suspects*, with a ``crashes`` header of 0.
2. A suspect is processed alone, after every earlier message is acknowledged.
3. If the script dies then, that suspect is the first message to be redelivered. It is republished with a higher count,
   so the others overtake it, and dead-lettered at ``MAX_CRASHES``.

Brokers may redeliver a requeued message just as they do after a crash. A script that exits in an orderly way therefore
republishes its suspects instead, and the one that it was processing loses its count.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import os
import signal
import threading
from collections.abc import Awaitable, Callable, Coroutine
from types import FrameType
from typing import Any

from mtaq.broker import Broker
from mtaq.client.unacked import TrackedDelivery, UnackedMessages
from mtaq.model.amqp_headers import (
    CRASHES_HEADER,
    DEAD_QUEUE_HEADER,
    DEAD_REASON_HEADER,
    ISOLATE,
    REDELIVERED_HEADER,
    HeaderDict,
)
from mtaq.model.errors import BrokerError
from mtaq.model.queue_message import OUTBOX_TYPE, QueueDelivery, QueueMessage, QueueSpec
from mtaq.runtime.tasks import BackgroundTasks

MAX_CRASHES = 5
#: One interruption is an ordinary restart.
_SUSPECT_AFTER_INTERRUPTIONS = 2
#: A script that keeps a message for longer, perhaps to acknowledge several at once, cannot process messages alone.
MAX_WAIT_S = 60.0
_POLL_INTERVAL_S = 0.005

_log = logging.getLogger("mtaq.client")


class Isolation:
    """Decides when one consumer's script may have a redelivered message or a suspect.

    Args:
        close: Stops the consumer and returns all of its messages.
        max_suspects: How many consecutive messages may become suspects. A scan makes a whole queue look redelivered.
    """

    def __init__(
        self,
        publish: Callable[[str, QueueMessage], Awaitable[None]],
        broker: Broker,
        queue: str,
        dead_letter_queue: str,
        unacked: UnackedMessages,
        *,
        close: Callable[[], Coroutine[Any, Any, None]],
        max_suspects: int,
    ) -> None:
        self._publish = publish
        self._broker = broker
        self._queue = queue
        self._dead_letter_queue = dead_letter_queue
        self._unacked = unacked
        self._close = close
        self._max_suspects = max_suspects
        self._lock = asyncio.Lock()
        self._admitting_count = 0
        self._redelivered_count = 0  # consecutive messages, up to the latest one
        self._suspect: TrackedDelivery | None = None  # the latest message, if it was a suspect
        self._is_enabled = True
        self._releases = BackgroundTasks()
        self._exit_task: asyncio.Task[None] | None = None

    @property
    def is_exclusive(self) -> bool:
        """Whether the next message may have to wait until the script has finished the others."""
        return self._suspect is not None or self._admitting_count > 0

    def would_wait(self, delivery: TrackedDelivery) -> bool:
        """Return whether ``admit`` may wait for the messages that the script has."""
        return self.is_exclusive or _get_crashes(delivery) is not None

    def applies_to(self, delivery: TrackedDelivery) -> bool:
        """Return whether *delivery* must pass ``admit``."""
        return delivery.redelivered or self._redelivered_count > 0 or self.would_wait(delivery)

    async def admit(self, delivery: TrackedDelivery, stopped: asyncio.Event) -> bool:
        """Wait until the script may have *delivery*. Return ``False`` if it was settled here instead."""
        crashes = _get_crashes(delivery)
        self._admitting_count += 1
        try:
            async with self._lock:
                self._redelivered_count = self._redelivered_count + 1 if delivery.redelivered else 0
                if self._is_enabled and await self._set_aside(delivery, crashes):
                    return False
                if self._is_enabled and (crashes is not None or self._suspect is not None):
                    await self._wait_until_idle(stopped)
                if stopped.is_set() or delivery.is_stale:
                    self.requeue_unused(delivery)
                    return False
                self._suspect = None if crashes is None else delivery
                if crashes is not None:
                    delivery.on_requeue = self._start_release
                    loop = asyncio.get_running_loop()
                    delivery.on_sigterm = functools.partial(loop.call_soon_threadsafe, self._start_exit, delivery)
                return True
        except BaseException:
            self.requeue_unused(delivery)
            raise
        finally:
            self._admitting_count -= 1

    def requeue_unused(self, delivery: TrackedDelivery) -> None:
        """Return a prefetched message. A suspect is republished, because its redelivery might count as a crash."""
        if (crashes := _get_crashes(delivery)) is not None and delivery.is_unacked:
            self._releases.start(self._release(delivery, CRASHES_HEADER.write(crashes)))
        else:
            delivery.requeue()

    def requeue_abandoned(self, delivery: TrackedDelivery) -> None:
        """Return a message that the script left unsettled when it exited.

        The cause may be the message or an outage. From the second time, the message therefore becomes a suspect, so
        that it cannot block other mail, but no crash is counted.
        """
        is_suspect = _get_crashes(delivery) is not None
        if is_suspect and delivery.on_requeue is None:  # it is already being republished
            return
        delivery.is_handed_out, delivery.on_requeue = False, None
        if is_suspect or delivery.redelivered:
            self._releases.start(self._release(delivery, CRASHES_HEADER.write(0)))
        else:
            delivery.requeue()

    async def drain(self) -> None:
        """Wait until the suspects that were requeued are back in the queue."""
        await self._releases.wait()

    async def _set_aside(self, delivery: TrackedDelivery, crashes: int | None) -> bool:
        """Make an interrupted message a suspect, or count a suspect's crash; return whether it was republished."""
        if delivery.interruptions == 0:
            return False
        if crashes is None:
            is_repeated = delivery.interruptions is None or delivery.interruptions >= _SUSPECT_AFTER_INTERRUPTIONS
            is_suspect = is_repeated and self._redelivered_count <= self._max_suspects
            return is_suspect and await self._republish(delivery, self._queue, CRASHES_HEADER.write(0))
        has_survived = self._suspect is not None and self._suspect.publish_id == delivery.publish_id
        if self._redelivered_count > 1 or has_survived:
            return False
        crashes += 1
        name = delivery.correlation_id or delivery.publish_id
        _log.warning("the script died while processing message %s (%d of %d times)", name, crashes, MAX_CRASHES)
        if crashes < MAX_CRASHES:
            return await self._republish(delivery, self._queue, CRASHES_HEADER.write(crashes))
        reason = f"the script died {crashes} times while processing this message"
        headers = DEAD_REASON_HEADER.write(reason) | DEAD_QUEUE_HEADER.write(self._queue)
        return await self._republish(delivery, self._dead_letter_queue, headers)

    async def _republish(self, delivery: TrackedDelivery, queue: str, headers: HeaderDict) -> bool:
        """Replace a message with a copy at the back of *queue*; return whether that worked."""
        copy = QueueMessage(
            body=delivery.body,
            type=delivery.type or OUTBOX_TYPE,
            correlation_id=delivery.correlation_id,
            publish_id=delivery.publish_id or None,
            priority=delivery.priority,
            headers=ISOLATE.keep_headers(delivery.headers) | REDELIVERED_HEADER.write() | headers,
        )
        try:
            await self._publish(queue, copy)
        except BrokerError as error:  # a full queue must still be consumed
            _log.warning("cannot move message %s to the back of %s: %s", delivery.correlation_id, queue, error)
            return False
        delivery.ack()
        await self._flush_acks()
        return True

    async def _wait_until_idle(self, stopped: asyncio.Event) -> None:
        try:
            async with asyncio.timeout(MAX_WAIT_S):
                while not stopped.is_set() and any(each.is_handed_out for each in self._unacked.snapshot()):  # noqa: ASYNC110  # rare, so acks need not signal
                    await asyncio.sleep(_POLL_INTERVAL_S)
        except TimeoutError:
            self._is_enabled = False
            _log.warning("a message has been unacknowledged for %g s; no longer isolating redeliveries", MAX_WAIT_S)
        await self._flush_acks()

    async def _flush_acks(self) -> None:
        """Make a round trip to the broker, behind the acks, which are sent in the background."""
        with contextlib.suppress(BrokerError):
            await self._broker.declare([QueueSpec(name=self._queue)])  # a script's connection only verifies

    def _start_release(self, delivery: TrackedDelivery) -> None:
        self._releases.start(self._release(delivery, {}))

    async def _release(self, delivery: TrackedDelivery, headers: HeaderDict) -> None:
        if not await self._republish(delivery, self._queue, headers):
            delivery.requeue()

    def _start_exit(self, delivery: TrackedDelivery) -> None:
        if delivery.on_requeue is not None:
            delivery.requeue()
        self._exit_task = asyncio.create_task(self._close())
        self._exit_task.add_done_callback(lambda _: os.kill(os.getpid(), signal.SIGTERM))


def release_on_sigterm(delivery: QueueDelivery) -> None:
    """Delay SIGTERM until a suspect is requeued, so that a deployment does not count as a crash.

    A script that handles the signal itself may finish the message, except on the suspect's last try: if it hangs, the
    SIGKILL that follows would dead-letter the message. Only the main thread can do this.
    """
    if not isinstance(delivery, TrackedDelivery) or delivery.on_sigterm is None:
        return
    if threading.current_thread() is not threading.main_thread():
        return
    handler = signal.getsignal(signal.SIGTERM)
    if isinstance(handler, _SigtermHandler):  # shared, because there can be thousands of suspects
        handler.watch(delivery)
    elif handler is signal.SIG_DFL or (callable(handler) and _get_crashes(delivery) == MAX_CRASHES - 1):
        signal.signal(signal.SIGTERM, _SigtermHandler(handler, delivery))


class _SigtermHandler:
    """Returns the suspects that the script is processing, and then passes the signal on to the previous handler."""

    def __init__(self, previous: Callable[[int, FrameType | None], Any] | int, delivery: TrackedDelivery) -> None:
        self._previous = previous
        self._pid = os.getpid()
        self._tasks = {delivery: _get_current_task()}

    def watch(self, delivery: TrackedDelivery) -> None:
        """Add a suspect that the current task is about to process."""
        self._tasks = {each: task for each, task in self._tasks.items() if each.is_unacked}
        if not callable(self._previous) or _get_crashes(delivery) == MAX_CRASHES - 1:
            self._tasks[delivery] = _get_current_task()

    def __call__(self, signum: int, frame: FrameType | None) -> None:
        signal.signal(signum, self._previous)
        for delivery, task in self._tasks.items():
            if delivery.is_unacked and delivery.on_sigterm is not None and os.getpid() == self._pid:  # not a fork
                delivery.on_sigterm()
                if task is not None and _get_current_task() is task:
                    raise asyncio.CancelledError  # the script is blocking the event loop
                return
        if callable(self._previous):
            self._previous(signum, frame)
        else:
            signal.raise_signal(signum)


def _get_current_task() -> object:
    try:
        return asyncio.current_task()
    except RuntimeError:  # a synchronous script
        return None


def _get_crashes(delivery: TrackedDelivery) -> int | None:
    """Return the count of a suspect, or ``None`` for any other message."""
    return CRASHES_HEADER.read(delivery.headers)
