"""Forward every received message for delivery: the smallest useful consumer, to copy and adapt.

On SIGINT or SIGTERM, it waits until the forwarded messages are confirmed and exits with status 0.
"""

from __future__ import annotations

import argparse
import asyncio
import json

from mtaq.client import address_from_environment, connect


async def run(address: str, inbox: str, outbox: str, *, show: bool) -> None:
    """Move messages from *inbox* to *outbox*; *show* prints the whole JSON of each."""
    async with connect(address) as queues:
        queues.stop_on_signals()
        async for message in queues.consume(inbox):
            async with message:
                # Inspect, change or reroute the message here, for example:
                # message["headers"] = {"prepend": {"X-Passed-On": "yes"}}
                message.forward(outbox)
                line = (
                    json.dumps(dict(message)) if show else f"{message.get('message-id', '')}: to <{message.recipient}>"
                )
                print(line, flush=True)


def main() -> None:
    """Forward messages until stopped."""
    parser = argparse.ArgumentParser(description="Forward every message from the inbox to the outbox.")
    parser.add_argument("--address", help="amqp://… or embedded:///…; default: MTAQ_RABBITMQ_ADDRESS (or …_FILE)")
    parser.add_argument("--inbox", default="inbox", help="queue to consume (default: %(default)s)")
    parser.add_argument("--outbox", default="outbox", help="queue to publish to (default: %(default)s)")
    parser.add_argument("--show", action="store_true", help="print the JSON of each message")
    args = parser.parse_args()
    asyncio.run(run(args.address or address_from_environment(), args.inbox, args.outbox, show=args.show))


if __name__ == "__main__":
    main()
