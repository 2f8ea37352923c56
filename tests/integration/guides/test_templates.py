"""Follows docs/guide/templates.md: rendering a message and sending a newsletter."""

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

from mtaq.broker.embedded import EmbeddedBroker
from mtaq.model.queue_message import QueueDelivery, QueueSpec
from tests.support.waiting import MAX_WAIT_S, until

ROOT = Path(__file__).parents[3]
GUIDE = (ROOT / "docs/guide/templates.md").read_text("utf-8")
[SPRING] = re.findall(r"```json\n(.*?)```", GUIDE, re.DOTALL)


def run(directory: Path, *arguments: str, **environment: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(
        [sys.executable, "-m", *arguments],
        cwd=directory, env=os.environ | {"PYTHONPATH": str(ROOT)} | environment, capture_output=True,
        timeout=MAX_WAIT_S,
    )  # fmt: skip


def test_render_command_writes_guide_template_as_eml_and_reports_missing_data(tmp_path: Path) -> None:
    (tmp_path / "spring.json").write_text(SPRING)
    result = run(tmp_path, "mtaq", "render", "spring.json", "-o", "spring.eml")
    assert (result.returncode, result.stderr) == (0, b"")
    message = email.message_from_bytes((tmp_path / "spring.eml").read_bytes(), policy=email.policy.default)
    assert (message["to"], message["subject"]) == ("Ann <ann@example.org>", "Ann, spring is here")
    assert '<p style="color: green;">Your points: 120</p>' in message.get_body(("html",)).get_content()

    (tmp_path / "spring.json").write_text(json.dumps(json.loads(SPRING) | {"data": {}}))
    result = run(tmp_path, "mtaq", "render", "spring.json")
    assert (result.returncode, result.stdout) == (65, b"")
    assert b"data has no points" in result.stderr
    assert run(tmp_path, "mtaq", "render", "summer.json").returncode == 66


def test_render_command_applies_header_edits_and_reads_utf16_input(tmp_path: Path) -> None:
    changed = json.loads(SPRING) | {"headers": {"replace": {"Subject": "Grüße"}, "prepend": {"X-Shop": "1"}}}
    (tmp_path / "spring.json").write_text(json.dumps(changed, ensure_ascii=False), "utf-16")
    result = run(tmp_path, "mtaq", "render", "spring.json")
    assert (result.returncode, result.stderr) == (0, b"")
    message = email.message_from_bytes(result.stdout, policy=email.policy.default)
    assert (message.keys()[0], message["subject"], message.get_all("x-shop")) == ("X-Shop", "Grüße", ["1"])


def test_render_command_loads_attachment_from_message_store(tmp_path: Path) -> None:
    (tmp_path / "store").mkdir()
    (tmp_path / "store" / "price list.txt").write_text("everything is free")
    mime = {"subject": "prices", "text": "attached", "attachments": [{"key": "price list.txt", "name": "prices.txt"}]}
    message = {"envelope": "a@example.org", "recipient": "b@example.org", "mime": mime}
    (tmp_path / "letter.json").write_text(json.dumps(message))
    result = run(tmp_path, "mtaq", "render", "letter.json", f"--storage-address=dir://{tmp_path / 'store'}")
    assert (result.returncode, result.stderr) == (0, b"")
    [attachment] = email.message_from_bytes(result.stdout, policy=email.policy.default).iter_attachments()
    assert (attachment.get_filename(), attachment.get_content()) == ("prices.txt", "everything is free")
    result = run(tmp_path, "mtaq", "render", "letter.json")
    assert result.returncode == 65
    assert b"storage-address" in result.stderr


async def test_guide_newsletter_command_queues_one_message_per_csv_row(tmp_path: Path) -> None:
    template = {name: value for name, value in json.loads(SPRING).items() if name not in ("recipient", "data")}
    (tmp_path / "spring.json").write_text(json.dumps(template))
    (tmp_path / "customers.csv").write_text("\ufeffemail,name,points\nann@example.org,Ann,1\njo@example.org,Jo,2\n")
    broker = EmbeddedBroker(tmp_path / "queues", max_size_bytes=1 << 20)
    await broker.start()
    await broker.declare([QueueSpec(name="outbox", ladder=True)])
    address = f"embedded://{tmp_path / 'queues'}"
    [command] = re.findall(r"^python -m (.*)$", GUIDE, re.MULTILINE)
    result = run(tmp_path, *command.split(), MTAQ_RABBITMQ_ADDRESS=address)
    assert (result.returncode, result.stderr) == (0, b"")
    queued: list[QueueDelivery] = []
    broker.consume("outbox", prefetch=10, on_message=queued.append)
    await until(lambda: len(queued) == 2)
    messages = [orjson.loads(consumed.body) for consumed in queued]
    assert [message["recipient"] for message in messages] == ["ann@example.org", "jo@example.org"]
    assert messages[1]["data"] == {"email": "jo@example.org", "name": "Jo", "points": "2"}
    assert len({message["idempotency-key"] for message in messages}) == 2
    await broker.close()
