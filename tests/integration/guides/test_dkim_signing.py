"""Follows docs/guide/dkim-signing.md: generate a key, publish its record, send signed mail and verify it."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path

import pytest

from mtaq.protocols.mailauth.dkim import check_dkim, find_signatures
from mtaq.protocols.mailauth.dkim_message import SignedMessage
from mtaq.protocols.mailauth.dkim_tags import parse_tags
from mtaq.rules.types.dkim import build_txt_record, generate
from tests.support.dns_server import DnsServer
from tests.support.instance import ROOT, Relay, Sink, wait_until
from tests.support.waiting import MAX_WAIT_S
from tests.support.zones import Zones, run_with_zones, split_zones

TEXT = (ROOT / "docs/guide/dkim-signing.md").read_text("utf-8")
EXAMPLES = re.findall(r"^```sh\n(.*?)^```$(?:\n\n```text\n(.*?)^```$)?", TEXT, re.MULTILINE | re.DOTALL)
[PROGRAM] = re.findall(r"^```python\n(.*?)^```$", TEXT, re.MULTILINE | re.DOTALL)

pytestmark = pytest.mark.peers


class Shell:
    """Runs the guide's commands against one relay."""

    def __init__(self, directory: Path, relay: Relay) -> None:
        self.directory = directory
        clean = {name: value for name, value in os.environ.items() if not name.startswith("MTAQ_")}
        settings = {key: value for key, value in relay.options.items() if key not in ("smtp-ip", "metrics-port")}
        self.environment = clean | {f"MTAQ_{k.upper().replace('-', '_')}": str(v) for k, v in settings.items()}

    async def run(self, command: str) -> str:
        """Run one example; return what it prints."""
        script = f'set -eo pipefail; mtaq() {{ "{sys.executable}" -m mtaq "$@"; }}; {command}'
        return await self._output("bash", "-c", script)

    async def python(self, program: str) -> None:
        """Run a Python example from the guide."""
        await self._output(sys.executable, "-c", program)

    async def _output(self, *command: str) -> str:
        def run() -> subprocess.CompletedProcess[str]:
            return subprocess.run(
                command, env=self.environment, cwd=self.directory, capture_output=True, text=True, timeout=MAX_WAIT_S
            )

        result = await asyncio.to_thread(run)
        assert result.returncode == 0, result.stderr
        return result.stdout


@asynccontextmanager
async def running(*programs: Sink | Relay) -> AsyncIterator[None]:
    """Start the programs, and stop them afterwards."""
    try:
        for program in programs:
            await asyncio.to_thread(program.start)
            if isinstance(program, Relay):
                await asyncio.to_thread(program.wait_ready)
        yield
    finally:
        for program in programs:
            await asyncio.to_thread(program.cleanup)


async def wait_for_mail(sink: Sink, count: int) -> list[bytes]:
    """Wait for *count* messages at the sink."""
    await asyncio.to_thread(wait_until, lambda: len(sink.contents()) >= count, f"{count} messages at the sink")
    return sink.contents()


async def test_following_dkim_guide_produces_mail_with_valid_signatures(tmp_path: Path) -> None:
    if shutil.which("jq") is None:
        pytest.skip("install jq (Debian package) to run this")
    (generate_key, _), (record, record_output), (send, _), (check, check_output) = EXAMPLES
    zones: Zones = {"example.net": {"MX": [[10, "mx.example.net"]]}, "mx.example.net": {"A": ["127.0.0.1"]}}
    async with DnsServer(zones) as server:
        sink = Sink(tmp_path)
        relay = Relay(
            tmp_path,
            f"embedded://{tmp_path}/queue",
            smtp_threads=1,
            rabbitmq_inbox="outbox",
            smtp_sink_address="127.0.0.1",
            smtp_sink_port=sink.port,
            dns_nameserver=f"127.0.0.1:{server.port}",
        )
        shell = Shell(tmp_path, relay)
        assert "v=DKIM1; k=rsa;" in await shell.run(generate_key)
        assert await shell.run(record) == record_output
        published = json.loads(await shell.run(record.partition(" | jq")[0]))
        zones |= split_zones({published["name"]: {"TXT": [published["content"]]}})
        pem = generate("ed25519-sha256")
        zones |= split_zones({"news._domainkey.example.com": {"TXT": [build_txt_record(pem)]}})
        (tmp_path / "news.pem").write_text(pem)

        async with running(sink, relay):
            await shell.run(send)
            [content] = await wait_for_mail(sink, 1)
            (tmp_path / "received.eml").write_bytes(content)
            assert await shell.run(check) == check_output
            await shell.python(PROGRAM)
            [news] = [each for each in await wait_for_mail(sink, 2) if b"spring" in each]
        message = SignedMessage(news)
        result = run_with_zones(check_dkim(find_signatures(message), now=datetime.now(UTC)), zones)
        assert [(each.result, each.signature_id.selector) for each in result.signatures] == [
            ("pass", "news"),
            ("pass", "s2036"),
        ]
        assert "feedback-id" in parse_tags(message.get_all(b"dkim-signature")[0].value)["h"]
        assert pem.splitlines()[1] not in relay.log.read_text()
