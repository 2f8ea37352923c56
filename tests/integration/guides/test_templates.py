"""docs/guide/templates.md, done as it stands there: a message rendered, and a list sent."""

from __future__ import annotations

import email
import email.policy
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import orjson
import pytest

from mtaq.broker.embedded import EmbeddedBroker
from mtaq.model.queue_message import QueueDelivery, QueueSpec
from tests.support.waiting import MAX_WAIT_S, until

pytestmark = pytest.mark.extended

ROOT = Path(__file__).parents[3]
GUIDE = (ROOT / "docs/guide/templates.md").read_text("utf-8")
[SPRING] = re.findall(r"```json\n(.*?)```", GUIDE, re.DOTALL)


def run(directory: Path, *arguments: str, **environment: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(
        [sys.executable, "-m", *arguments],
        cwd=directory, env=os.environ | {"PYTHONPATH": str(ROOT)} | environment, capture_output=True,
        timeout=MAX_WAIT_S,
    )  # fmt: skip


def test_render_shows_the_message(tmp_path: Path) -> None:
    """The first example becomes a file that mail programs open; a missing value is named."""
    (tmp_path / "spring.json").write_text(SPRING)
    done = run(tmp_path, "mtaq", "render", "spring.json", "-o", "spring.eml")
    assert (done.returncode, done.stderr) == (0, b"")
    message = email.message_from_bytes((tmp_path / "spring.eml").read_bytes(), policy=email.policy.default)
    assert (message["to"], message["subject"]) == ("Ann <ann@example.org>", "Ann, spring is here")
    assert '<p style="color: green;">Your points: 120</p>' in message.get_body(("html",)).get_content()

    (tmp_path / "spring.json").write_text(json.dumps(json.loads(SPRING) | {"data": {}}))
    done = run(tmp_path, "mtaq", "render", "spring.json")
    assert (done.returncode, done.stdout) == (65, b"")
    assert b"data has no points" in done.stderr
    assert run(tmp_path, "mtaq", "render", "summer.json").returncode == 66


def test_render_shows_what_delivery_changes_and_reads_what_editors_save(tmp_path: Path) -> None:
    """`headers` beside `mime` is done, and a file in UTF-16, as Windows writes them, is understood."""
    changed = json.loads(SPRING) | {"headers": {"replace": {"Subject": "Grüße"}, "prepend": {"X-Shop": "1"}}}
    (tmp_path / "spring.json").write_text(json.dumps(changed, ensure_ascii=False), "utf-16")
    done = run(tmp_path, "mtaq", "render", "spring.json")
    assert (done.returncode, done.stderr) == (0, b"")
    message = email.message_from_bytes(done.stdout, policy=email.policy.default)
    assert (message.keys()[0], message["subject"], message.get_all("x-shop")) == ("X-Shop", "Grüße", ["1"])


def test_render_finds_what_is_in_the_message_store(tmp_path: Path) -> None:
    """An attachment by its key is in the file; without a store the message says what is missing."""
    (tmp_path / "store").mkdir()
    (tmp_path / "store" / "price list.txt").write_text("everything is free")
    letter = {"subject": "prices", "text": "attached", "attachments": [{"key": "price list.txt", "name": "prices.txt"}]}
    message = {"envelope": "a@example.org", "recipient": "b@example.org", "mime": letter}
    (tmp_path / "letter.json").write_text(json.dumps(message))
    done = run(tmp_path, "mtaq", "render", "letter.json", f"--storage-address=dir://{tmp_path / 'store'}")
    assert (done.returncode, done.stderr) == (0, b"")
    [attachment] = email.message_from_bytes(done.stdout, policy=email.policy.default).iter_attachments()
    assert (attachment.get_filename(), attachment.get_content()) == ("prices.txt", "everything is free")
    done = run(tmp_path, "mtaq", "render", "letter.json")
    assert done.returncode == 65
    assert b"storage-address" in done.stderr


async def test_a_list_is_sent(tmp_path: Path) -> None:
    """Everybody in the CSV file has a message in the outbox, with the columns as data and a key of their own."""
    template = {name: value for name, value in json.loads(SPRING).items() if name not in ("recipient", "data")}
    (tmp_path / "spring.json").write_text(json.dumps(template))
    (tmp_path / "customers.csv").write_text("\ufeffemail,name,points\nann@example.org,Ann,1\njo@example.org,Jo,2\n")
    broker = EmbeddedBroker(tmp_path / "queues", max_size_bytes=1 << 20)
    await broker.start()
    await broker.declare([QueueSpec(name="outbox", ladder=True)])
    address = f"embedded://{tmp_path / 'queues'}"
    [command] = re.findall(r"^python -m (.*)$", GUIDE, re.MULTILINE)
    done = run(tmp_path, *command.split(), MTAQ_RABBITMQ_ADDRESS=address)
    assert (done.returncode, done.stderr) == (0, b"")
    found: list[QueueDelivery] = []
    broker.consume("outbox", prefetch=10, on_message=found.append)
    await until(lambda: len(found) == 2)
    messages = [orjson.loads(consumed.body) for consumed in found]
    assert [message["recipient"] for message in messages] == ["ann@example.org", "jo@example.org"]
    assert messages[1]["data"] == {"email": "jo@example.org", "name": "Jo", "points": "2"}
    assert len({message["idempotency-key"] for message in messages}) == 2
    await broker.close()
