"""The same awkward messages go through two relays, one with a message store, and must come out the same."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import random
import re
import smtplib
from collections.abc import Iterator
from contextlib import AsyncExitStack, aclosing
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from mtaq.client import connect
from mtaq.deliver.stored_body import SMALL_BODY_BYTES
from tests.support.cli import run_cli
from tests.support.dkim_signer import ed25519_key, record, signed
from tests.support.dns_thread import running_dns
from tests.support.fake_mx import OK, FakeMx, Script
from tests.support.instance import Relay
from tests.support.waiting import MAX_WAIT_S
from tests.unit.protocols.reports.mails import AGGREGATE, attachment, mixed, part

pytestmark = pytest.mark.compiled

EHLO_REPLIES = {
    "7bit": b"250-mx.test\r\n250 PIPELINING\r\n",
    "8bit": OK["EHLO"],
    "binary": OK["EHLO"].replace(b"250 SIZE", b"250-CHUNKING\r\n250-BINARYMIME\r\n250 SIZE"),
}
UNKNOWN_USER = "unknown@example.com"
HEADER = b"From: ada@example.org\r\nTo: bob@example.com\r\nSubject: test\r\nMessage-ID: <1@example.org>\r\n"
TEXT = b"MIME-Version: 1.0\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Transfer-Encoding: 8bit\r\n\r\n"
BINARY = b"MIME-Version: 1.0\r\nContent-Type: application/pdf\r\nContent-Transfer-Encoding: binary\r\n\r\n"
LINE = b"." + b"x" * 117 + b"\r\n"
FILLER = LINE * 100
LARGE_FILLER = LINE * (SMALL_BODY_BYTES // len(LINE) + 1)
LONG_LINE = b"y" * 999 + b"\r\n"
UMLAUTS = "Grüße\r\n".encode()

#: IDs and times, which differ between any two messages.
VARIABLE = re.compile(rb"test\.[0-9a-v]{26}|(?:\w{3}, \d+ \w{3} \d{4}|\d{4}-\d\d-\d\d)[ \d:]{6,9}|(?<=SIZE=)\d+")


class Case(NamedTuple):
    content: bytes
    peer: str = "8bit"
    parameters: str = ""
    recipient: str = "bob@example.com"


def build_cases() -> dict[str, Case]:
    cases = {}
    for size, filler in (("small", FILLER), ("large", LARGE_FILLER)):
        binary = HEADER + BINARY + filler + bytes(range(256))
        cases |= {
            f"{size} ascii": Case(HEADER + TEXT + filler),
            f"{size} 8-bit": Case(HEADER + TEXT + filler + UMLAUTS),
            f"{size} 8-bit, converted": Case(HEADER + TEXT + filler + UMLAUTS, "7bit"),
            f"{size} long line": Case(HEADER + TEXT + filler + LONG_LINE),
            f"{size} binary": Case(binary, "binary", "BODY=BINARYMIME"),
            f"{size} binary, converted": Case(binary, "7bit", "BODY=BINARYMIME"),
            f"{size} without final CRLF": Case(HEADER + TEXT + filler + b"end", "binary"),
        }
    many_headers = b"".join(b"X-Filler: %b\r\n" % (b"z" * 900) for _ in range(100))
    report = attachment("text/xml", AGGREGATE)
    padding = part("text/plain", base64.encodebytes(random.Random(1).randbytes(900_000)).decode().replace("\n", "\r\n"))
    return cases | {
        "long header line": Case(b"X-Long: " + b"word " * 300 + b"\r\n" + HEADER + TEXT + FILLER),
        "long header section": Case(many_headers + HEADER + b"Bcc: eve@example.com\r\n" + TEXT + FILLER),
        "bare line endings": Case(HEADER + TEXT + FILLER + b"one\ntwo\rthree\r\n"),
        "no blank line": Case(HEADER + FILLER),
        "UTF-8 header": Case("X-City: Köln\r\n".encode() + HEADER + TEXT + FILLER, parameters="SMTPUTF8"),
        "signed long line": Case(signed(HEADER + TEXT + FILLER + LONG_LINE, ed25519_key())),
        "bounce with content": Case(HEADER + TEXT + FILLER + UMLAUTS, parameters="RET=FULL", recipient=UNKNOWN_USER),
        "bounce with headers": Case(HEADER + TEXT + FILLER, parameters="RET=HDRS", recipient=UNKNOWN_USER),
        "bounce of large mail": Case(HEADER + TEXT + FILLER * 90, parameters="RET=FULL", recipient=UNKNOWN_USER),
        "report": Case(mixed(padding, report), recipient="dmarc@reports.example"),
    }


def remove_ids_and_times(content: bytes) -> bytes:
    lines = content.split(b"\r\n")
    cleaned_lines = {line: VARIABLE.sub(b"", line) for line in set(lines)}  # most lines are the same
    return b"\r\n".join(map(cleaned_lines.get, lines))


async def answer_with_checksum(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Act as spamd, with the checksum of the scanned message as the name of the matching rule."""
    body = remove_ids_and_times((await reader.read()).split(b"\r\n\r\n", 1)[1])
    rule = hashlib.sha256(body).hexdigest().encode()
    writer.write(b"SPAMD/1.1 0 EX_OK\r\nSpam: False ; 1.0 / 5.0\r\n\r\n" + rule)
    writer.close()


def submit(relay: Relay, case: Case, mx_port: int) -> None:
    """Send a message with BDAT, which can carry anything. The headers arrive in two chunks."""
    content = b"X-MQ-Smarthost-Hostname: 127.0.0.1\r\nX-MQ-Smarthost-Port: %d\r\n%b" % (mx_port, case.content)
    with smtplib.SMTP("127.0.0.1", relay.port, "client.test", timeout=MAX_WAIT_S) as client:
        client.ehlo()
        assert client.mail("ada@example.org", case.parameters.split())[0] == 250
        assert client.rcpt(case.recipient)[0] == 250
        for chunk, suffix in ((content[:2000], b""), (content[2000:], b" LAST")):
            client.send(b"BDAT %d%b\r\n%b" % (len(chunk), suffix, chunk))
            assert client.getreply()[0] == 250


async def observe(relay: Relay, cases: dict[str, Case], servers: dict[str, FakeMx]) -> dict[str, dict[str, Any]]:
    """Return the JSON properties, SMTP commands and content that each case results in."""
    observations = {}
    async with connect(str(relay.options["rabbitmq-address"])) as queues:
        for name, case in cases.items():
            mx = servers[case.peer]
            mx.mail.clear()
            await asyncio.to_thread(submit, relay, case, mx.port)
            properties = await take_message(queues, "reports" if name == "report" else "results")
            seen = {key: properties.get(key) for key in ("size", "body", "checks", "report")}
            seen["subject"] = properties["extracted"].get("subject")
            if name == "report":
                assert ("key" in properties) == ("storage-address" in relay.options)
            else:
                seen["result"] = properties["results"][-1]["code"]
                if case.recipient == UNKNOWN_USER:
                    await take_message(queues, "results")  # the bounce's own
                mail = mx.mail[-1]
                seen["commands"] = VARIABLE.sub(b"", " ".join(mail.commands).encode())
                seen["content"] = remove_ids_and_times(mail.content)
            observations[name] = seen
    return observations


async def take_message(queues: Any, queue: str) -> dict[str, Any]:
    consumption = aclosing(queues.consume(queue, prefetch=1))
    async with asyncio.timeout(MAX_WAIT_S), consumption as messages, await anext(messages) as message:
        return dict(message)


@pytest.fixture
def dns_port() -> Iterator[int]:
    with running_dns({"s1._domainkey.example.com": {"TXT": [record(ed25519_key())]}}) as server:
        yield server.port


async def test_mail_is_relayed_identically_with_and_without_message_store(tmp_path: Path, dns_port: int):
    cases, observations = build_cases(), []
    async with AsyncExitStack() as stack:
        servers = {
            name: await stack.enter_async_context(
                FakeMx(Script(replies={"EHLO": reply}, unknown_users=frozenset([UNKNOWN_USER])))
            )
            for name, reply in EHLO_REPLIES.items()
        }
        spamd = await stack.enter_async_context(await asyncio.start_server(answer_with_checksum, "127.0.0.1"))
        for store_options in ({}, {"storage_address": f"dir://{tmp_path / 'store'}", "storage_threshold": 1000}):
            directory = tmp_path / ("stored" if store_options else "inline")
            directory.mkdir()
            relay = Relay(
                directory, f"embedded://{directory / 'queue'}", rabbitmq_inbox="outbox", rabbitmq_results="results",
                rabbitmq_reports="reports", rabbitmq_dsn="outbox", smtp_check="dkim,spam",
                dns_nameserver=f"127.0.0.1:{dns_port}", spamassassin_host="127.0.0.1",
                spamassassin_port=spamd.sockets[0].getsockname()[1], smarthost="127.0.0.1",
                smarthost_port=servers["8bit"].port, **store_options,
            )  # fmt: skip
            relay.write_configuration()
            added = await asyncio.to_thread(
                run_cli, "local", "add", "*@reports.example", "--config", str(relay.configuration)
            )
            assert added.returncode == 0, added.stderr
            stack.callback(relay.cleanup)
            relay.start()
            await asyncio.to_thread(relay.wait_ready)
            observations.append(await observe(relay, cases, servers))
            await asyncio.to_thread(relay.stop)

    inline, stored = observations
    for name in cases:
        inline_lines, stored_lines = (seen[name].get("content", b"").split(b"\r\n") for seen in observations)
        assert set(inline_lines) ^ set(stored_lines) == set(), name  # a readable failure
        assert [key for key in inline[name] if inline[name][key] != stored[name][key]] == [], name
    assert len([path for path in (tmp_path / "store").rglob("*") if len(path.name) == 32]) >= len(cases)
    for size in ("small", "large"):
        assert stored[f"{size} 8-bit, converted"]["content"].isascii()
        assert stored[f"{size} binary, converted"]["content"].isascii()
        assert LONG_LINE not in stored[f"{size} long line"]["content"]
    assert FILLER + UMLAUTS in stored["bounce with content"]["content"]
    assert b"Bcc:" not in stored["long header section"]["content"]
    assert stored["report"]["report"]["type"] == "dmarc"
    assert [check.get("dkim") or check["spam"] for check in stored["signed long line"]["checks"]] == ["pass", "ham"]
