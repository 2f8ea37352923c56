"""Archive received messages in S3: the content as ``.eml``, then the other properties as ``.json``.

A redelivered message gets the same object names. Messages stay queued while the bucket is unavailable.
"""

import argparse
import asyncio
import os
import sys

import orjson

from mtaq.client import Message, address_from_environment, connect
from mtaq.examples.inbox_to_maildir import file_name

try:
    from obstore.exceptions import BaseError
    from obstore.store import S3Store
except ImportError:
    sys.exit("this script needs obstore: pip install obstore")

CONTENT_PROPERTIES = ("mime", "mime-base64", "key", "mime-header", "mime-header-base64")


async def keep(message: Message, store: S3Store) -> None:
    """Upload the ``.eml`` and ``.json`` objects of a message, under a date prefix."""
    name = f"{str(message.get('received') or 'undated')[:10].replace('/', '-')}/{file_name(message)}"
    metadata = {key: value for key, value in message.items() if key not in CONTENT_PROPERTIES}
    await store.put_async(f"{name}.eml", message.content)
    await store.put_async(f"{name}.json", orjson.dumps(metadata))


async def run(address: str, inbox: str, url: str) -> None:
    """Archive messages, twenty at a time."""
    store = S3Store.from_url(url, client_options={"timeout": "1m", "allow_http": True}, retry_config={"max_retries": 2})
    async with connect(address) as queues:
        queues.stop_on_signals()
        async for batch in queues.consume(inbox, batch=20, batch_wait_s=0.2):
            async with batch:
                try:
                    await asyncio.gather(*(keep(message, store) for message in batch))
                except (BaseError, OSError) as error:  # not the messages' fault
                    for message in batch:
                        message.requeue()
                    print(f"{len(batch)} messages wait: {str(error).strip().splitlines()[0]}", flush=True)
                    await asyncio.sleep(5)


def main() -> None:
    """Archive messages until stopped."""
    parser = argparse.ArgumentParser(description="Archive messages from the inbox queue in an S3 bucket.")
    parser.add_argument("bucket", help="s3://bucket/directory")
    parser.add_argument("--address", help="amqp://… or embedded:///…; default: MTAQ_RABBITMQ_ADDRESS (or …_FILE)")
    parser.add_argument("--inbox", default="inbox", help="queue to consume (default: %(default)s)")
    args = parser.parse_args()
    if not (os.environ.get("AWS_ACCESS_KEY_ID") and os.environ.get("AWS_SECRET_ACCESS_KEY")):
        parser.error("AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY are not set")  # no other credential source
    asyncio.run(run(args.address or address_from_environment(), args.inbox, args.bucket))


if __name__ == "__main__":
    main()
