"""Your consumer script: every received message passes through here before it is delivered.

Apply changes with: kubectl apply --kustomize docker/kubernetes
See docs/guide/consumers.md for what a script can do.
"""

import asyncio

from mtaq.client import address_from_environment, connect


async def main() -> None:
    """Move messages from the inbox to the outbox until stopped."""
    async with connect(address_from_environment()) as queues:
        queues.stop_on_signals()
        async for message in queues.consume("inbox"):
            async with message:
                # Inspect, change or reroute the message here, for example:
                # message["headers"] = {"prepend": {"X-Passed-On": "yes"}}
                message.forward("outbox")
                print(f"{message.get('message-id', '')}: to <{message.recipient}>", flush=True)


if __name__ == "__main__":
    asyncio.run(main())
