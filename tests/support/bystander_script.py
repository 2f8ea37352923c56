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
    async for message in queues.consume(f"{prefix}-{role}", dead=f"{prefix}-dead", tries=2, retry_delays_s=[]):
        async with message:
            if "report" in message:  # mtaq has handled it
                continue
            subject = message["extracted"]["subject"]
            if subject.startswith("raise"):
                raise ValueError(subject)
            if subject.startswith("die"):
                os.kill(os.getpid(), signal.SIGKILL)
            message["tags"] = [subject]
            message.forward(f"{prefix}-outbox")


async def main(address: str, prefix: str) -> None:
    logging.disable()
    async with connect(address) as queues:
        await asyncio.gather(forward_all(queues, prefix, "inbox"), forward_all(queues, prefix, "local"))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
