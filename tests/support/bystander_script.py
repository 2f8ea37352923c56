"""The consumer script of ``tests/faults/test_bystanders.py``. It forwards mail, unless the subject says otherwise.

Usage: ``python bystander_script.py ADDRESS QUEUE_PREFIX``
"""

import asyncio
import logging
import os
import signal
import sys

from mtaq.client import Queues, connect


async def forward_all(queues: Queues, prefix: str, role: str) -> None:
    dead, outbox = f"{prefix}-dead", f"{prefix}-outbox"
    async for message in queues.consume(f"{prefix}-{role}", dead=dead, outbox=outbox, tries=2, retry_delays_s=[]):
        async with message:
            if "report" in message:  # mtaq has handled it
                continue
            subject = message["extracted"]["subject"]
            if subject.startswith("raise"):
                raise ValueError(subject)
            if subject.startswith("die"):
                os.kill(os.getpid(), signal.SIGKILL)
            message["tags"] = [subject]
            if subject.startswith("reject"):
                message.reject(f"<{message.recipient}>: no such user", status="5.1.1")
            elif subject.startswith(("discard", "hold")):
                getattr(message, subject.partition("-")[0])("too many connections; your IP is blocked")
            elif subject.startswith("bcc"):
                message.bcc(f"nobody-{message.recipient}")
            message.forward(outbox)


async def main(address: str, prefix: str) -> None:
    logging.disable()
    async with connect(address) as queues:
        await asyncio.gather(forward_all(queues, prefix, "inbox"), forward_all(queues, prefix, "local"))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
