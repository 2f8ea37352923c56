"""The output and exit status of ``mtaq check-message``, against a real DNS server."""

from __future__ import annotations

import asyncio
import io
import json
import os
import shlex
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from mtaq.cli.main import main
from mtaq.model.address import Address
from mtaq.protocols.mailauth.authres import format_authres
from mtaq.protocols.mailauth.spf import check_spf
from mtaq.runtime import exits
from tests.support.dmarc import check_dmarc
from tests.support.dns_server import DnsServer, Zones
from tests.support.guide import blocks, commands, section
from tests.support.zones import run_with_zones

ENVELOPE = ("--ip", "192.0.2.1", "--helo", "mail.example.net", "--from", "bounce@example.net")
ZONES: dict[str, Any] = {
    "example.net": {"TXT": ["v=spf1 ip4:192.0.2.0/24 -all"]},
    "mail.example.net": {"A": ["192.0.2.1"]},
    "1.2.0.192.in-addr.arpa": {"PTR": ["mail.example.net"]},
    "_dmarc.bank.example": {"TXT": ["v=DMARC1; p=reject"]},
}

Check = Callable[..., Awaitable[int]]


@pytest.fixture
def check(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Check:
    """Run ``check-message`` in a temporary directory, against a private DNS server."""
    for name in [name for name in os.environ if name.startswith("MTAQ_")]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)

    async def run(zones: Zones, *arguments: str) -> int:
        async with DnsServer(zones) as server:
            settings = (f"--dns-nameserver={server.host}:{server.port}", "--dns-timeout=3", "--user=")
            return await asyncio.to_thread(main, ["check-message", *arguments, *settings])

    return run


async def test_check_message_output_matches_example_in_guide(check: Check, capsys: pytest.CaptureFixture[str]) -> None:
    guide = section("inbound-checks.md", "Checking a saved message")
    [message], [(command, documented)] = blocks(guide), commands(guide)
    Path("mail.eml").write_text(message)
    program, subcommand, *arguments = shlex.split(command)
    assert (program, subcommand) == ("mtaq", "check-message")
    assert await check(ZONES, *arguments) == exits.OK
    assert capsys.readouterr().out == documented


def test_authentication_results_header_matches_example_in_guide() -> None:
    [documented] = blocks(section("inbound-checks.md", "Authentication-Results"))
    envelope = Address("bounce", "example.net")
    steps = check_spf(client_ip="192.0.2.1", helo="mail.example.net", envelope=envelope, receiver="mx.example.org")
    spf = run_with_zones(steps, ZONES)
    dmarc = run_with_zones(check_dmarc(b"From: ceo@bank.example\r\n\r\n", spf=(spf.domain, spf.result), dkim=[]), ZONES)
    field = format_authres("mx.example.org", [*spf.verdicts(), *dmarc.verdicts()])
    assert field.decode().replace("\r\n", "\n") == documented


async def test_check_message_json_lists_results_and_rejection_reply(
    check: Check, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("mail.eml").write_bytes(b"From: ceo@bank.example\r\n\r\n")
    assert await check(ZONES, "mail.eml", *ENVELOPE, "--json", "--smtp-check-reject=dmarc", "--smtp-check=dmarc") == 0
    output = json.loads(capsys.readouterr().out)
    results = {name: result for item in output["checks"] for name, result in list(item.items())[:1]}
    assert results == {"spf": "pass", "dkim": "none", "dmarc": "fail", "arc": "none", "iprev": "pass"}
    assert output["reply"].startswith("550 5.7.1 ")


async def test_check_message_reports_dns_failure_as_temperror(check: Check, capsys: pytest.CaptureFixture[str]) -> None:
    Path("mail.eml").write_bytes(b"From: a@bank.example\n\n")
    assert await check(ZONES | {"_dmarc.bank.example": "SERVFAIL"}, "mail.eml", *ENVELOPE) == exits.OK
    assert "dmarc: temperror\n" in capsys.readouterr().out


async def test_check_message_reads_stdin_and_checks_helo_name_for_null_sender(
    check: Check, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"From: a@mail.example.net\n\nhello\n")))
    zones = {
        "mail.example.net": {"TXT": ["v=spf1 ip4:192.0.2.1 -all"]},
        "_dmarc.example.net": {"TXT": ["v=DMARC1; p=none"]},
    }
    assert await check(zones, "-", "--ip", "192.0.2.1", "--helo", "mail.example.net", "--from", "<>") == exits.OK
    output = capsys.readouterr().out
    assert "spf: pass\n" in output
    assert "dmarc: pass\n  header.from: mail.example.net\n" in output


async def test_check_message_prints_no_terminal_control_characters(
    check: Check, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("mail.eml").write_bytes(b"From: a@bank.example\nDKIM-Signature: v=1; d=\x1b[2J; s=\xe2\x80\xae\n\n")
    assert await check(ZONES, "mail.eml", *ENVELOPE, "--helo", "\x1b[2J\u202e") == exits.OK
    assert all(character.isprintable() or character == "\n" for character in capsys.readouterr().out)


@pytest.mark.parametrize(
    ("content", "status"),
    [
        (None, exits.NO_INPUT),
        (b"", exits.DATA),
        (b"\r\nbody", exits.DATA),
        (b"hello\nworld\n", exits.DATA),
        (b"From: a@b.test\n" + b"x" * 2048, exits.DATA),
    ],
)
async def test_check_message_fails_on_missing_invalid_or_oversized_file(
    check: Check, content: bytes | None, status: int, capsys: pytest.CaptureFixture[str]
) -> None:
    if content is not None:
        Path("mail.eml").write_bytes(content)
    assert await check({}, "mail.eml", *ENVELOPE, "--smtp-maxsize=1KB") == status
    output = capsys.readouterr()
    assert not output.out
    assert "mail.eml" in output.err


@pytest.mark.parametrize(
    "arguments",
    [("mail.eml",), ("mail.eml", "--ip", "nonsense", *ENVELOPE[2:]), ("mail.eml", *ENVELOPE, "--from", "a b"),
     ("mail.eml", *ENVELOPE, "--port", "x")],
)  # fmt: skip
async def test_check_message_rejects_invalid_arguments_as_usage_error(check: Check, arguments: tuple[str, ...]) -> None:
    assert await check({}, *arguments) == exits.USAGE
