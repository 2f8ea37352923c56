"""Post received messages to a webhook, as JSON arrays or, with ``--format parsed``, as one flat object each.

Messages are acknowledged when the endpoint returns 2xx, and stay queued until then. A message that it rejects (400, 413
or 422), or whose content is missing from the message store, is dead-lettered after five tries.
"""

import argparse
import asyncio
from pathlib import Path
from typing import Any

import orjson

from mtaq.client import BadMessage, Consumption, Message, StoreError, address_from_environment, connect
from mtaq.client.renamed import renamed_arguments
from mtaq.examples.webhook import as_parsed, as_posted, post, read_key

BATCH_WAIT_S = 0.2
RETRY_DELAY_S = 5
REJECTIONS = (400, 413, 422)


async def collect(
    messages: Consumption, first: Message, size: int, *, parsed: bool = False
) -> list[tuple[Message, dict[str, Any]]]:
    """Collect a batch of up to *size* messages, each with the JSON to post.

    A message whose content cannot be read is handled as a failure, without affecting the rest of the batch.
    """
    deadline = asyncio.get_running_loop().time() + BATCH_WAIT_S
    batch, message, convert = [], first, as_parsed if parsed else as_posted
    while True:
        is_slow = parsed or "key" in message
        try:
            batch.append((message, await asyncio.to_thread(convert, message) if is_slow else dict(message)))
        except (StoreError, BadMessage) as error:
            await messages.handle_failure(message, error)
        if len(batch) >= size or is_slow:  # a stored message is large, and a parsed one is posted alone
            return batch
        if (next_message := await messages.next(deadline)) is None:
            return batch
        message = next_message


@renamed_arguments(most="max_size")
async def run(address: str, queue: str, url: str, key: bytes, max_size: int, *, parsed: bool = False) -> None:
    """Post messages until stopped.

    After a failure, messages are posted one at a time, so that a bad message does not block the others.
    """
    async with connect(address) as queues:
        queues.stop_on_signals()
        messages, size = queues.consume(queue, prefetch=max_size), 1
        async for first in messages:
            if not (batch := await collect(messages, first, size, parsed=parsed)):
                continue
            payloads = [payload for _, payload in batch]
            status = await asyncio.to_thread(post, url, key, orjson.dumps(payloads[0] if parsed else payloads))
            if 200 <= status < 300:
                for message, _ in batch:
                    message.ack()
                size = min(2 * size, max_size)
            elif len(batch) == 1 and status in REJECTIONS:
                await messages.handle_failure(batch[0][0], ValueError(f"the webhook returned {status}"))
            else:
                for message, _ in batch:
                    message.requeue()
                print(f"{len(batch)} messages stay queued: the webhook returned {status or 'nothing'}", flush=True)
                await asyncio.sleep(RETRY_DELAY_S if len(batch) == 1 else 0)
                size = 1


def main(queue: str = "inbox") -> None:
    """Post messages until stopped."""
    parser = argparse.ArgumentParser(description=f"Post messages from the {queue} queue to a webhook.")
    parser.add_argument("url", help="the endpoint, which returns 2xx once it has stored the messages")
    parser.add_argument("--key", type=Path, required=True, help="file with the secret: whsec_ and base64")
    parser.add_argument("--batch", type=int, default=100, help="maximum messages per request (default: %(default)s)")
    parser.add_argument("--address", help="amqp://… or embedded:///…; default: MTAQ_RABBITMQ_ADDRESS (or …_FILE)")
    parser.add_argument("--queue", default=queue, help="queue to consume (default: %(default)s)")
    parser.set_defaults(format="raw")
    if queue == "inbox":  # results have no content
        parser.add_argument("--format", choices=("raw", "parsed"), help="arrays of queue JSON (default), or flat JSON")
    args = parser.parse_args()
    address, parsed = args.address or address_from_environment(), args.format == "parsed"
    asyncio.run(run(address, args.queue, args.url, read_key(args.key), max(args.batch, 1), parsed=parsed))


if __name__ == "__main__":
    main()
