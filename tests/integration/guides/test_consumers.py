"""Runs the examples in docs/guide/consumers.md unmodified. test_cookbook.py runs those of the cookbook."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import orjson
import pytest

from mtaq.broker.embedded import EmbeddedBroker
from mtaq.client.testing import run_handler
from mtaq.model.queue_message import INBOX_TYPE, RESULT_TYPE, QueueDelivery, QueueMessage, QueueSpec
from tests.support.guide import GUIDES, blocks
from tests.support.waiting import MAX_WAIT_S

PROJECT = Path(__file__).parents[3]
GUIDE = (PROJECT / "docs/guide/consumers.md").read_text("utf-8")
BLOCKS = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)
EXAMPLES = [block for block in BLOCKS if "with connect(" in block]
INBOX = {"envelope": "a@example.org", "recipient": "b@example.net", "message-id": "srv.1", "mime": "Subject: x\r\n\r\n"}
RESULT = {
    "recipient": "b@example.net",
    "results": [{"attempt": 1, "time": "2026-03-01 12:00:00", "state": "message", "result": "accepted", "code": 250}],
}


@pytest.mark.parametrize("example", EXAMPLES, ids=range(1, len(EXAMPLES) + 1))
async def test_consumer_guide_example_script_runs_and_exits_cleanly(example: str, tmp_path: Path) -> None:
    broker = EmbeddedBroker(tmp_path / "queues", max_size_bytes=1 << 20)
    await broker.start()
    await broker.declare([QueueSpec(name=name) for name in ("inbox", "results", "dead")])
    await broker.declare([QueueSpec(name="outbox", ladder=True)])
    await broker.publish("inbox", QueueMessage(body=orjson.dumps(INBOX), type=INBOX_TYPE), timeout_s=MAX_WAIT_S)
    await broker.publish("results", QueueMessage(body=orjson.dumps(RESULT), type=RESULT_TYPE), timeout_s=MAX_WAIT_S)
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *("-c", example),
        env=os.environ | {"MTAQ_RABBITMQ_ADDRESS": f"embedded://{tmp_path / 'queues'}"},
        cwd=PROJECT,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    async with asyncio.timeout(MAX_WAIT_S):
        if 'consume("inbox"' in example:
            arrived: asyncio.Queue[QueueDelivery] = asyncio.Queue()
            broker.consume("outbox", prefetch=10, on_message=arrived.put_nowait)
            message = await arrived.get()
            assert orjson.loads(message.body)["recipient"] == INBOX["recipient"]
            process.send_signal(signal.SIGTERM)
        if "queues.results(" in example:
            assert process.stdout is not None
            assert await process.stdout.readline() == b"b@example.net delivered 250 \n"
            process.send_signal(signal.SIGTERM)
        _, errors = await process.communicate()
    assert (process.returncode, errors) == (0, b"")
    await broker.close()


def test_all_example_scripts_are_extracted_from_consumer_guide() -> None:
    """Otherwise pytest would silently skip the test that runs them."""
    assert EXAMPLES
    assert all(block in EXAMPLES or "def handle(" in block or "def test_" in block for block in BLOCKS)
    assert len(BLOCKS) == GUIDE.count("```py")


def test_consumer_guide_pytest_example_passes() -> None:
    [example] = [block for block in BLOCKS if "def test_" in block]
    namespace: dict[str, Any] = {}
    exec(example, namespace)
    namespace["test_invoices_are_held"]()


@pytest.mark.parametrize(
    ("page", "outcome"), [("consumers.md", "reject"), ("decisions.md", "reject"), ("editing-mail.md", "deliver")]
)
def test_opening_example_stops_executables_and_delivers_other_mail(page: str, outcome: str) -> None:
    namespace: dict[str, Any] = {}
    exec(blocks((GUIDES / page).read_text("utf-8"), "python")[0], namespace)
    executable, other = run_handler(
        namespace["handle"],
        b"To: ann@example.org\nContent-Disposition: attachment; filename=a.exe\n\nMZ",
        b"To: ann@example.org\n\nHello",
    )
    assert (executable.outcome, other.outcome) == (outcome, "deliver")
    assert executable.outcome == "reject" or not executable.message.attachments
