"""The consumer script of ``tests/faults/test_conservation_sequences.py``; a message's ``action`` says what it does.

Usage: ``python sequence_script.py ADDRESS QUEUE_PREFIX STATE_DIRECTORY``
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
from pathlib import Path

import orjson

from mtaq.client import Message, Queues, connect
from mtaq.model.queue_message import QueueMessage


def is_first_time(state: Path, message: Message) -> bool:
    """Return true only once for each message, even across restarts."""
    try:
        (state / message.recipient).touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


async def handle(queues: Queues, message: Message, prefix: str, state: Path) -> None:
    """Process an inbox message."""
    action, recipient, outbox = message["action"], message.recipient, f"{prefix}-outbox"
    message["processed-by"] = os.urandom(4).hex()  # different on every try
    if action == "fan-out":
        for number in range(3):
            message["recipient"] = f"{number}.{recipient}"
            message.forward(outbox)
    elif action == "notice":
        subjects = ["notice", "original"]
        for subject in reversed(subjects) if message.tries else subjects:
            message["headers"] = {"replace": {"Subject": subject}}
            await queues.publish(outbox, message)
            if not message.tries:
                raise ConnectionError("the scanner is restarting")
    elif action in ("fail", "dead", "kill"):
        await queues.publish(outbox, message)
        if action == "kill" and is_first_time(state, message):
            os.kill(os.getpid(), signal.SIGKILL)
        if action == "fail" and not message.tries:
            raise ConnectionError("the database is restarting")
        if action == "dead" and not (state / message.recipient).exists():
            if message.tries:  # the last try; it works once it is requeued
                (state / message.recipient).touch()
            raise ConnectionError("the database is down")
    elif action in ("reject", "discard", "hold"):
        getattr(message, action)("decided by the script")
        message.forward(outbox)
        if not message.tries and len(recipient) % 2:
            raise ConnectionError("the database is restarting")
    elif action == "bcc":
        message.bcc(f"bcc.{recipient}")
        message.forward(outbox)
    elif action == "chain":
        message.forward(f"{prefix}-lists")
    else:
        message.forward(outbox, delay=3600 if action == "delay" else 0)


async def expand_list(queues: Queues, message: Message, prefix: str) -> None:
    """Publish two copies as a plain AMQP client does, passing the ``message_id`` on."""
    for number in range(2):
        body = orjson.dumps({**message, "recipient": f"{number}.{message.recipient}"})
        copy = QueueMessage(body=body, type="", publish_id=message.consumed.publish_id)
        await queues.publish_encoded(f"{prefix}-outbox", copy)


async def main(address: str, prefix: str, state: Path) -> None:
    """Consume the inbox and the queue of the list expander."""
    logging.disable()
    async with connect(address) as queues:
        queues.stop_on_signals()

        async def consume(name: str) -> None:
            dead, outbox = f"{prefix}-dead", f"{prefix}-outbox"
            async for message in queues.consume(
                f"{prefix}-{name}", dead=dead, outbox=outbox, tries=2, retry_delays_s=[]
            ):
                async with message:
                    await (
                        handle(queues, message, prefix, state)
                        if name == "inbox"
                        else expand_list(queues, message, prefix)
                    )

        await asyncio.gather(consume("inbox"), consume("lists"))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2], Path(sys.argv[3])))
