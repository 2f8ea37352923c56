"""Spam filtering with real spamd and Rspamd servers, and with broken or silent ones."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from mtaq.protocols.mailauth.spam import SpamResult
from mtaq.receive.check_rejection import find_check_rejection
from mtaq.receive.check_report import CheckReport
from mtaq.receive.checks import CheckRunner
from mtaq.receive.spam.filter import SpamEngine, SpamFilter
from mtaq.receive.spam.rspamd import Rspamd
from mtaq.receive.spam.spamassassin import SpamAssassin
from tests.support.ports import free_port
from tests.support.spam_servers import GTUBE, RSPAMD, SPAMD, running_rspamd, running_spamd
from tests.support.waiting import MAX_WAIT_S
from tests.unit.receive.checking import Dns
from tests.unit.receive.fakes import event_log
from tests.unit.receive.spam.fakes import ORIGIN

pytestmark = pytest.mark.peers

HAM = (
    b"From: Ada <ada@example.org>\r\nTo: Grace <grace@example.com>\r\nSubject: lunch on Friday\r\n"
    b"Date: Fri, 01 May 2026 05:59:00 +0000\r\nMessage-ID: <abcdef.1234567@example.org>\r\n\r\n"
    b"Shall we meet at noon, at the place by the river?\r\n"
)
SPAM = HAM + GTUBE + b"\r\n"
PUBLIC_ORIGIN = replace(ORIGIN, client_ip="193.0.6.139")


@pytest.fixture(scope="module")
def spamd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """The port of a spamd."""
    if not Path(SPAMD).exists():
        pytest.skip("install spamd (Debian package) to run this")
    with running_spamd(tmp_path_factory.mktemp("spamd")) as port:
        yield port


@pytest.fixture(scope="module")
def rspamd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """The port of an Rspamd."""
    if not Path(RSPAMD).exists():
        pytest.skip("install rspamd (Debian package) to run this")
    with running_rspamd(tmp_path_factory.mktemp("rspamd")) as port:
        yield port


async def scan(engine: SpamEngine, content: bytes, *, timeout_s: float = MAX_WAIT_S) -> tuple[SpamResult, list[str]]:
    reasons: list[str] = []
    spam = SpamFilter(engine, on_unavailable=lambda name, reason: reasons.append(reason), timeout_s=timeout_s)
    return await spam.scan(content, PUBLIC_ORIGIN), reasons


def spamassassin(port: int) -> SpamAssassin:
    return SpamAssassin("127.0.0.1", port)


async def test_spamd_classifies_gtube_as_spam(spamd: int) -> None:
    result, _ = await scan(spamassassin(spamd), SPAM)
    assert (result.result, result.threshold) == ("spam", 5.0)
    assert result.score is not None
    assert result.score > 900
    assert "GTUBE" in result.rules


async def test_spamd_classifies_normal_mail_as_ham_and_parses_received_header(spamd: int) -> None:
    result, _ = await scan(spamassassin(spamd), HAM)
    assert result.result == "ham"
    assert result.score is not None
    assert result.score < 5
    assert not {"NO_RELAYS", "NO_RECEIVED", "UNPARSEABLE_RELAY"} & set(result.rules)


@pytest.mark.parametrize(("address", "is_confirmed"), [("193.0.6.139", True), ("193.0.6.140", False)])
async def test_spamd_reports_rdns_none_only_without_confirmed_reverse_dns(
    spamd: int, address: str, is_confirmed: bool
) -> None:
    dns = Dns({("139.6.0.193.in-addr.arpa", "PTR"): ("mail.example.org",), ("mail.example.org", "A"): (address,)})
    spam = SpamFilter(spamassassin(spamd), on_unavailable=print, timeout_s=MAX_WAIT_S)
    report = await CheckRunner(dns, events=event_log()[0], timeout_s=MAX_WAIT_S).run(
        HAM, PUBLIC_ORIGIN, ["spam"], spam=spam
    )
    [result] = report.to_json()
    assert result["spam"] == "ham"
    assert ("RDNS_NONE" in result["rules"]) is not is_confirmed


async def test_spamd_scans_message_of_maximum_size(spamd: int) -> None:
    engine = spamassassin(spamd)
    content = (SPAM + b"padding, line after line\r\n" * 30_000)[: engine.max_bytes]
    result, reasons = await scan(engine, content)
    assert (result.result, reasons) == ("spam", [])


async def test_spamd_scans_more_concurrent_messages_than_it_has_workers(spamd: int) -> None:
    results = await asyncio.gather(*(scan(spamassassin(spamd), content) for content in (HAM, SPAM) * 10))
    assert [result.result for result, _ in results] == ["ham", "spam"] * 10


async def test_rspamd_classifies_gtube_as_spam(rspamd: int) -> None:
    result, _ = await scan(Rspamd(f"http://127.0.0.1:{rspamd}"), SPAM)
    assert (result.result, result.action, result.rules) == ("spam", "reject", ("GTUBE",))


async def test_rspamd_receives_client_ip_helo_envelope_and_message_id(rspamd: int) -> None:
    result, _ = await scan(Rspamd(f"http://127.0.0.1:{rspamd}/"), HAM)
    assert (result.result, result.action, result.threshold) == ("ham", "no action", 15.0)
    envelope_symbol = "ASKED_grace@example.com+joan@example.com|ada@example.org|193.0.6.139|client.test||srv.id"
    assert envelope_symbol in result.rules


async def test_rspamd_soft_reject_becomes_451_reply(rspamd: int) -> None:
    result, _ = await scan(Rspamd(f"http://127.0.0.1:{rspamd}"), HAM + b"ratelimited\r\n")
    reply, _ = find_check_rejection(CheckReport({"spam": result}), ("spam",), PUBLIC_ORIGIN)
    assert (reply.code, reply.status) == (451, "4.7.1")


async def test_rspamd_add_header_action_counts_as_ham(rspamd: int) -> None:
    result, _ = await scan(Rspamd(f"http://127.0.0.1:{rspamd}"), HAM + b"bargain\r\n")
    assert (result.result, result.action, result.score) == ("ham", "add header", 7.5)


async def fixed_reply_server(response: bytes) -> asyncio.Server:
    """Return a server that sends *response* to every client, and then waits."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(10)
        writer.write(response)
        await reader.read()
        writer.close()

    return await asyncio.start_server(serve, "127.0.0.1", 0)


JSON = json.dumps({"is_skipped": False, "score": 3.1, "required_score": 15, "action": "no action", "symbols": {}})


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (f"HTTP/1.1 200 OK\r\nContent-Length: {len(JSON)}\r\n\r\n{JSON}".encode(), "ham"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}", "temperror"),
        (b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n", "temperror"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 99999999\r\n\r\n", "temperror"),
        (b"SPAMD/1.1 0 EX_OK\r\n\r\n", "temperror"),
        (b"", "temperror"),
    ],
)
async def test_invalid_or_missing_rspamd_response_is_temperror(response: bytes, expected: str) -> None:
    async with await fixed_reply_server(response) as server:
        port = server.sockets[0].getsockname()[1]
        result, reasons = await scan(Rspamd(f"http://127.0.0.1:{port}"), HAM, timeout_s=0.5)
    assert result.result == expected
    assert bool(reasons) == (expected == "temperror")


@pytest.mark.parametrize("response", [b"", b"SPAMD/1.1 0 EX_OK\r\n", b"x" * 100_000])
async def test_invalid_or_missing_spamd_response_is_temperror(response: bytes) -> None:
    async with await fixed_reply_server(response) as server:
        port = server.sockets[0].getsockname()[1]
        result, reasons = await scan(spamassassin(port), HAM, timeout_s=0.5)
    assert (result.result, len(reasons)) == ("temperror", 1)


@pytest.mark.parametrize("kind", ["spamd", "rspamd"])
async def test_unreachable_spam_filter_is_temperror(kind: str) -> None:
    port = free_port()
    engine: SpamEngine = spamassassin(port) if kind == "spamd" else Rspamd(f"http://127.0.0.1:{port}")
    result, reasons = await scan(engine, HAM)
    assert result.result == "temperror"
    [reason] = reasons
    assert "timed out" not in reason
