"""Post received messages to a webhook, as JSON arrays or, with ``--format parsed``, as one flat object each.

Messages are acknowledged when the endpoint returns 2xx. One that fails waits in the retry queues of ``mtaq script``,
where it does not delay the others. A message that the endpoint rejects (400, 413 or 422), or whose content is missing
from the message store, is dead-lettered after five tries. Other failures are retried for as long as an outage lasts.
"""

import argparse
import asyncio
import functools
import math
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, cast

import orjson

from mtaq.client import BadMessage, Consumption, Message, StoreError, address_from_environment, connect
from mtaq.client.renamed import renamed_arguments
from mtaq.client.script.consumption import RetryPlan, ScriptConsumption, ScriptOptions
from mtaq.client.script.message import ScriptMessage
from mtaq.client.script.workers import HandlerResult
from mtaq.examples.webhook import WebhookError, WebhookUnreachable, as_parsed, as_posted, check_url, read_key, send
from mtaq.model.amqp_headers import FAILING_SINCE_HEADER, FAILURE_HEADER
from mtaq.model.errors import BrokerError, StoreUnavailable
from mtaq.model.secret_file import decode_secret
from mtaq.runtime.tasks import BackgroundTasks

BATCH_WAIT_S = 0.2
#: A request that takes longer continues in the background, so that a message that hangs the endpoint blocks no other.
SLOW_REQUEST_S = 2.0
MAX_REQUESTS = 16
REJECTIONS = (400, 413, 422)
#: The delays after the first, second, … rejection. The next one dead-letters the message.
REJECTION_DELAYS_S = (5, 30, 30, 30)
#: After this long, other failures also dead-letter a message, if the endpoint has recently accepted another one.
MAX_FAILING_S = 5 * 86_400
RECENT_S = 600
#: For programs that build their own loop on ``collect``.
RETRY_DELAY_S = 5

Batch = list[tuple[Message, bytes]]


class WebhookConsumption(ScriptConsumption):
    """A consumer that counts only rejections against a message, so that an outage dead-letters nothing."""

    last_accepted_at = -math.inf

    def plan_retry(self, message: Message, error: BaseException, now: float) -> RetryPlan:
        """Decide whether and when to retry a message that has failed at the Unix time *now*."""
        if isinstance(error, StoreUnavailable | BrokerError):
            return super().plan_retry(message, error, now)
        since_ms = FAILING_SINCE_HEADER.read(message.consumed.headers) or int(now * 1000)
        if not isinstance(error, WebhookError):
            is_last_try = not 0 <= message.tries < len(REJECTION_DELAYS_S)
            return RetryPlan(None if is_last_try else REJECTION_DELAYS_S[message.tries], message.tries + 1, since_ms)
        failing_s = now - since_ms / 1000
        if failing_s > MAX_FAILING_S and now - self.last_accepted_at < RECENT_S:
            return RetryPlan(None, message.tries, since_ms)
        return RetryPlan(5 if failing_s < 30 else 30 if failing_s < 3600 else 300, message.tries, since_ms)

    def accept(self, message: Message) -> None:
        """Acknowledge a message that the endpoint has accepted."""
        self.last_accepted_at = time.time()
        self.settle(HandlerResult(cast(ScriptMessage, message), []))

    def fail(self, message: Message, error: Exception | None, duration_s: float = 0.0) -> None:
        """Retry or dead-letter a message. Without an *error*, return it to its queue unchanged."""
        self.settle(HandlerResult(cast(ScriptMessage, message), error, duration_s))


class Poster:
    """Posts one queue's messages. The batch size starts at one, doubles after a success and drops after a failure."""

    def __init__(self, messages: WebhookConsumption, url: str, key: bytes, max_size: int, *, parsed: bool) -> None:
        self._messages = messages
        self._send = functools.partial(send, url, key)
        self._max_size = 1 if parsed else max_size
        self._size = 1
        self._parsed = parsed
        self._requests = BackgroundTasks()
        self._threads = ThreadPoolExecutor(MAX_REQUESTS)

    async def run(self) -> None:
        """Post messages until stopped, and then wait for the pending responses."""
        try:
            async for first in self._messages:
                await self._post_each(await self._collect(first))
        finally:
            await self._requests.wait()
            self._threads.shutdown()

    async def _collect(self, first: Message) -> list[Batch]:
        """Return a batch of new messages, or of one retry, or both. A retry is posted alone so that it fails alone."""
        deadline = asyncio.get_running_loop().time() + BATCH_WAIT_S
        batch: Batch = []
        message: Message | None = first
        while message is not None:
            is_slow = self._parsed or "key" in message
            try:
                body = await asyncio.to_thread(self._encode, message) if is_slow else self._encode(message)
            except (StoreError, BadMessage, orjson.JSONEncodeError) as error:
                self._messages.fail(message, error)
            else:
                if message.tries or FAILURE_HEADER.is_in(message.consumed.headers):
                    return [each for each in (batch, [(message, body)]) if each]
                batch.append((message, body))
            if len(batch) >= self._size or is_slow:  # a stored message is large
                break
            message = await self._messages.next(deadline)
        return [batch] if batch else []

    def _encode(self, message: Message) -> bytes:
        return orjson.dumps(as_parsed(message) if self._parsed else as_posted(message))

    async def _post_each(self, batches: list[Batch]) -> None:
        for batch in batches:
            if self._messages.is_stopped:
                self._requeue(batch)
            else:
                await asyncio.wait([self._requests.start(self._post(batch))], timeout=SLOW_REQUEST_S)

    async def _post(self, batch: Batch) -> None:
        loop = asyncio.get_running_loop()
        body = batch[0][1] if self._parsed else b"[%b]" % b",".join(item for _, item in batch)
        started_at = loop.time()
        try:
            status = await loop.run_in_executor(self._threads, self._send, body)
            if not 200 <= status < 300:
                raise (BadMessage if status in REJECTIONS else WebhookError)(f"the webhook returned {status}")
        except WebhookUnreachable as error:
            print(f"{len(batch)} messages stay queued: {error}", flush=True)
            self._size = 1
            self._requeue(batch)
            await asyncio.sleep(SLOW_REQUEST_S)
        except Exception as error:  # top-level handler of this request
            self._size = 1
            if len(batch) == 1:
                self._messages.fail(batch[0][0], error, loop.time() - started_at)
            else:
                await self._post_each([[item] for item in batch])
        else:
            for message, _ in batch:
                self._messages.accept(message)
            self._size = min(2 * self._size, self._max_size)

    def _requeue(self, batch: Batch) -> None:
        for message, _ in batch:
            self._messages.fail(message, None)


async def collect(
    messages: Consumption, first: Message, size: int, *, parsed: bool = False
) -> list[tuple[Message, dict[str, Any]]]:
    """For a loop of your own: collect up to *size* messages, each with the JSON to post, and fail unreadable ones."""
    deadline = asyncio.get_running_loop().time() + BATCH_WAIT_S
    batch: list[tuple[Message, dict[str, Any]]] = []
    message: Message | None = first
    while message is not None:
        try:
            batch.append((message, await asyncio.to_thread(as_parsed if parsed else as_posted, message)))
        except (StoreError, BadMessage) as error:
            await messages.handle_failure(message, error)
        is_full = len(batch) >= size or parsed or "key" in message
        message = None if is_full else await messages.next(deadline)
    return batch


@renamed_arguments(most="max_size")
async def run(address: str, queue: str, url: str, key: bytes, max_size: int, *, parsed: bool = False) -> None:
    """Post messages until stopped."""
    check_url(url)
    options = ScriptOptions(
        queue=queue,
        is_inbox=False,
        outbox="outbox",
        dead="dead",
        workers=1,
        max_delivertime_s=MAX_FAILING_S,
        min_prefetch=max_size,
    )
    async with connect(address) as queues:
        queues.stop_on_signals()
        messages = queues.add_consumption(queue, functools.partial(WebhookConsumption, queues=queues, options=options))
        await messages.start()
        await Poster(messages, url, key, max_size, parsed=parsed).run()


def main(queue: str = "inbox") -> None:
    """Post messages until stopped."""
    parser = argparse.ArgumentParser(description=f"Post messages from the {queue} queue to a webhook.")
    endpoint = parser.add_mutually_exclusive_group(required=True)
    endpoint.add_argument("url", nargs="?", help="the endpoint, which returns 2xx once it has stored the messages")
    endpoint.add_argument("--url-file", type=Path, help="file with the URL, to keep a password out of the process list")
    parser.add_argument("--key", type=Path, required=True, help="file with the secret: whsec_ and base64")
    parser.add_argument("--batch", type=int, default=100, help="maximum messages per request (default: %(default)s)")
    parser.add_argument("--address", help="amqp://… or embedded:///…; default: MTAQ_RABBITMQ_ADDRESS (or …_FILE)")
    parser.add_argument("--queue", default=queue, help="queue to consume (default: %(default)s)")
    parser.set_defaults(format="raw")
    if queue == "inbox":  # results have no content
        parser.add_argument("--format", choices=("raw", "parsed"), help="arrays of queue JSON (default), or flat JSON")
    args = parser.parse_args()
    address, parsed = args.address or address_from_environment(), args.format == "parsed"
    url = decode_secret(args.url_file.read_bytes()) if args.url_file else args.url
    asyncio.run(run(address, args.queue, url, read_key(args.key), max(args.batch, 1), parsed=parsed))


if __name__ == "__main__":
    main()
