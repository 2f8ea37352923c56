"""Broadcasts over a fanout exchange, with an exclusive queue per subscriber.

Broadcasts are silently lost while disconnected, so subscribers get an empty body each time they connect. They use the
publishing connection, which still receives messages when blocked.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Callable

from aiormq.abc import DeliveredMessage
from aiormq.channel import Channel
from aiormq.exceptions import ChannelAccessRefused

from mtaq.broker.options import BrokerOptions
from mtaq.broker.rabbitmq.link import RPC_TIMEOUT_S, AmqpLink, translate_errors
from mtaq.model.errors import BrokerUnavailable
from mtaq.runtime.tasks import BackgroundTasks

_LOG = logging.getLogger(__name__)

#: Retry delays while disconnected, and while the broker rejects the subscription.
_RETRY_DELAY_S, _REJECTED_RETRY_DELAY_S = 0.2, 5.0
_CLOSE_TIMEOUT_S = 5.0

#: Queue length limit for a stalled subscriber; only the newest broadcasts matter.
_MAX_QUEUE_LENGTH = 100

OnBroadcast = Callable[[bytes], None]


async def broadcast(link: AmqpLink, options: BrokerOptions, exchange: str, body: bytes, *, timeout_s: float) -> None:
    """Publish *body* to a fanout exchange; see ``Broker.broadcast``."""
    action = f"broadcasting to {exchange}"
    with translate_errors(action):
        try:
            async with asyncio.timeout(timeout_s):
                channel = await link.channel(confirms=True)
                try:
                    await _declare_exchange(channel, options, exchange)
                    await channel.basic_publish(body, exchange=exchange)
                finally:
                    await _close_channel(channel)
        except TimeoutError as error:
            raise BrokerUnavailable(f"{action}: timed out after {timeout_s:g} s") from error


async def _declare_exchange(channel: Channel, options: BrokerOptions, exchange: str) -> None:
    await channel.exchange_declare(exchange, exchange_type="fanout", durable=True, passive=not options.declare)


async def _close_channel(channel: Channel) -> None:
    with contextlib.suppress(BrokerUnavailable, TimeoutError), translate_errors("closing a channel"):
        async with asyncio.timeout(_CLOSE_TIMEOUT_S):
            await channel.close()


class FanoutSubscription:
    """Receives an exchange's broadcasts until stopped, resuming after connection failures."""

    def __init__(self, link: AmqpLink, options: BrokerOptions, exchange: str, on_broadcast: OnBroadcast) -> None:
        self._link = link
        self._options = options
        self._exchange = exchange
        self._on_broadcast = on_broadcast
        self._logged_causes: set[type] = set()
        self._names_queue = True  # false for a user who may use only the names that the broker generates
        self._tasks = BackgroundTasks()
        self._tasks.keep_running(self._run)

    async def stop(self) -> None:
        """Cancel the subscription."""
        await self._tasks.stop()

    async def _run(self) -> None:
        while True:
            delay_s = _RETRY_DELAY_S
            try:
                await self._listen()
            except BrokerUnavailable as error:
                if isinstance(error.__cause__, ChannelAccessRefused):
                    self._names_queue = not self._names_queue
                    if not self._names_queue:
                        continue
                if self._link.is_up:
                    delay_s = _REJECTED_RETRY_DELAY_S
                    self._log_error(error)
            await asyncio.sleep(delay_s)

    async def _listen(self) -> None:
        """Receive broadcasts until the channel closes."""
        channel = await self._link.channel(confirms=False)
        try:
            subscription_ended = asyncio.Event()
            channel.closing.add_done_callback(lambda _: subscription_ended.set())
            channel.on_consumer_cancel_callbacks.add(lambda _: subscription_ended.set())
            with translate_errors(f"cannot listen to {self._exchange}"):
                async with asyncio.timeout(RPC_TIMEOUT_S):
                    await self._subscribe(channel)
            self._logged_causes.clear()
            self._dispatch(b"")
            await subscription_ended.wait()
        finally:
            await _close_channel(channel)

    async def _subscribe(self, channel: Channel) -> None:
        await _declare_exchange(channel, self._options, self._exchange)
        declare_result = await channel.queue_declare(
            f"{self._exchange}.{secrets.token_hex(8)}" if self._names_queue else "",
            exclusive=True,
            auto_delete=True,
            arguments={"x-queue-type": "classic", "x-max-length": _MAX_QUEUE_LENGTH},
        )
        assert declare_result is not None
        assert declare_result.queue is not None
        await channel.queue_bind(declare_result.queue, self._exchange)
        await channel.basic_consume(declare_result.queue, self._receive, no_ack=True)

    async def _receive(self, message: DeliveredMessage) -> None:
        self._dispatch(message.body)

    def _dispatch(self, body: bytes) -> None:
        try:
            self._on_broadcast(body)
        except Exception as error:  # a callback bug must not end the subscription
            message = f"error while handling a broadcast from {self._exchange}"
            asyncio.get_running_loop().call_exception_handler({"message": message, "exception": error})

    def _log_error(self, error: BrokerUnavailable) -> None:
        """Log each kind of error once; their texts contain random names. Outages are logged elsewhere."""
        if type(error.__cause__) not in self._logged_causes:
            self._logged_causes.add(type(error.__cause__))
            _LOG.warning(
                "%s. Changes from other processes will be detected by polling, a second or two later; retrying "
                "every %d s",
                error,
                _REJECTED_RETRY_DELAY_S,
            )
