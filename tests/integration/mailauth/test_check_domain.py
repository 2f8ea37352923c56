"""The output and exit status of ``mtaq check-domain``, against a real DNS server."""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import checkdmarc
import pytest
import spf
from expiringdict import ExpiringDict

from mtaq.cli.main import main
from mtaq.rules.types.dkim import Algorithm, build_txt_record, generate
from mtaq.runtime import exits
from tests.support.dns_server import DnsServer, Zones
from tests.support.guide import blocks, section

Check = Callable[..., Awaitable[int]]

VALID_ZONES: dict[str, Any] = {
    "example.test": {
        "TXT": ["something else", "v=spf1 ip4:192.0.2.10 ip6:2001:db8::10 -all"],
        "MX": [[10, "mx.example.test"]],
    },
    "mx.example.test": {"A": ["192.0.2.1"]},
    "_dmarc.example.test": {"TXT": ["v=DMARC1; p=reject; rua=mailto:dmarc@example.test"]},
    "_smtp._tls.example.test": {"TXT": ["v=TLSRPTv1; rua=mailto:tls@example.test"]},
    "s1._domainkey.example.test": {"TXT": ["v=DKIM1; k=ed25519; p=11qYAYKxCrfVS/7TyWQHOg7hcvPapiMlrwIaaPcHURo="]},
    "out.example.test": {"A": ["192.0.2.10"], "AAAA": ["2001:db8::10"]},
    "10.2.0.192.in-addr.arpa": {"PTR": ["out.example.test"]},
    "0.1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.8.b.d.0.1.0.0.2.ip6.arpa": {"PTR": ["out.example.test"]},
}


@pytest.fixture
def check(tmp_path: Path) -> Check:
    """Run a command against a private DNS server, after clearing checkdmarc's caches."""
    for module in vars(checkdmarc).values():
        for cache in vars(module).values() if isinstance(module, ModuleType) else ():
            if isinstance(cache, ExpiringDict):
                cache.clear()

    async def run(zones: Zones, *arguments: str, command: str = "check-domain") -> int:
        async with DnsServer(zones) as server:
            settings = (
                f"--dns-nameserver={server.host}:{server.port}",
                "--dns-timeout=3",
                "--smtp-hostname=out.example.test",
                f"--data-directory={tmp_path}/data",
                f"--run-directory={tmp_path}/run",
                "--user=",
            )
            return await asyncio.to_thread(main, [command, *arguments, *settings])

    return run


def topic_lines(output: str, topic: str) -> list[str]:
    """Return the output lines about *topic*."""
    return [line.strip() for line in output.splitlines() if line.strip()[2:].startswith(topic)]


@pytest.mark.real_startup
async def test_check_domain_hides_warnings_from_importing_its_dependencies(tmp_path: Path) -> None:
    """Whether they warn depends on their versions and on Python's, so this copy of pyspf always does."""
    (tmp_path / "spf.py").write_text(Path(spf.__file__).read_text() + "import warnings; warnings.warn('obsolete')\n")
    environment = os.environ | {"PYTHONPATH": f"{tmp_path}:{os.environ.get('PYTHONPATH', '')}"}
    async with DnsServer(VALID_ZONES) as server:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "mtaq", "check-domain", "example.test", "--ip", "192.0.2.10",
            f"--dns-nameserver={server.host}:{server.port}", f"--data-directory={tmp_path}/data", "--user=",
            env=environment, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
        )  # fmt: skip
        output, errors = await process.communicate()
    assert (b"every source IP passes" in output, errors) == (True, b"")


async def test_check_domain_passes_correctly_configured_domain(
    check: Check, capsys: pytest.CaptureFixture[str]
) -> None:
    status = await check(VALID_ZONES, "example.test", "--ip", "192.0.2.10", "--ip", "2001:db8::10", "--selector", "s1")
    output = capsys.readouterr().out
    assert status == exits.OK, output
    assert "✗" not in output
    assert topic_lines(output, "MX")[0].endswith("mx.example.test")
    assert any("every source IP passes" in line for line in topic_lines(output, "SPF"))
    assert topic_lines(output, "DKIM s1")[0].split() == ["✓", "DKIM", "s1", "published"]
    assert len(topic_lines(output, "PTR")) == 2
    assert all(line.startswith("✓") for line in topic_lines(output, "PTR"))


async def test_check_domain_suggests_spf_record_that_authorizes_failing_ip(
    check: Check, capsys: pytest.CaptureFixture[str]
) -> None:
    assert await check(VALID_ZONES, "example.test", "--ip", "198.51.100.7") == exits.FAILURE
    output = capsys.readouterr().out
    assert any("198.51.100.7 is fail" in line for line in topic_lines(output, "SPF"))
    assert '  example.test. TXT "v=spf1 ip4:192.0.2.10 ip6:2001:db8::10 ip4:198.51.100.7 -all"' in output
    assert "7.100.51.198.in-addr.arpa. PTR out.example.test." in output


async def test_check_domain_suggests_every_missing_dns_record(check: Check, capsys: pytest.CaptureFixture[str]) -> None:
    status = await check({"bare.test": {"A": ["192.0.2.1"]}}, "bare.test", "--ip", "192.0.2.10", "--json")
    report = json.loads(capsys.readouterr().out)
    assert status == exits.FAILURE
    lines = [line for finding in report["findings"] for line in finding["publish"]]
    assert 'bare.test. TXT "v=spf1 ip4:192.0.2.10 -all"' in lines
    assert '_dmarc.bare.test. TXT "v=DMARC1; p=none; rua=mailto:dmarc-reports@bare.test"' in lines
    assert '_smtp._tls.bare.test. TXT "v=TLSRPTv1; rua=mailto:tls-reports@bare.test"' in lines
    assert "bare.test. MX 10 out.example.test." in lines
    assert "10.2.0.192.in-addr.arpa. PTR out.example.test." in lines
    assert report["sources"] == [{"ip": "192.0.2.10", "name": "out.example.test"}]


async def test_check_domain_reports_invalid_records_revoked_key_and_null_mx(
    check: Check, capsys: pytest.CaptureFixture[str]
) -> None:
    zones = VALID_ZONES | {
        "_dmarc.example.test": {"TXT": ["v=DMARC1; p=perhaps"]},
        "s1._domainkey.example.test": {"TXT": ["v=DKIM1; p="]},
        "example.test": {"TXT": ["v=spf1 include:gone.test -all"], "MX": [[0, ""]]},
    }
    assert await check(zones, "example.test", "--ip", "192.0.2.10", "--selector", "s1") == exits.FAILURE
    output = capsys.readouterr().out
    assert any(line.startswith("✗") and "perhaps" in line for line in topic_lines(output, "DMARC"))
    assert topic_lines(output, "DKIM s1")[0].endswith("revoked")
    assert any("permerror" in line for line in topic_lines(output, "SPF"))
    assert any("null MX" in line for line in topic_lines(output, "MX"))


async def test_check_domain_reports_dns_failures_as_warnings_not_errors(
    check: Check, capsys: pytest.CaptureFixture[str]
) -> None:
    zones: dict[str, Any] = dict.fromkeys(VALID_ZONES, "SERVFAIL")
    await check(zones, "example.test", "--ip", "192.0.2.10", "--selector", "s1")
    output = capsys.readouterr().out
    assert all(line.startswith("!") for topic in ("MX", "DKIM", "PTR") for line in topic_lines(output, topic)), output


async def test_check_domain_rejects_invalid_domain_as_usage_error(check: Check) -> None:
    assert await check({}, "exa mple") == exits.USAGE


async def test_check_domain_output_matches_example_in_guide(check: Check, capsys: pytest.CaptureFixture[str]) -> None:
    guide = section("dkim-signing.md", "Checking SPF, DKIM and DMARC records")
    [command], [output] = blocks(guide), blocks(guide, "text")
    zones = VALID_ZONES | {"example.test": {"TXT": ["v=spf1 ip4:192.0.2.10 -all"], "MX": [[10, "mx.example.test"]]}}
    await check(zones, *command.split()[2:])
    printed = re.sub(r"id=\d{14}", "id=20261121120000", capsys.readouterr().out)
    assert printed == output


@pytest.mark.parametrize("algorithm", ["rsa-sha256", "ed25519-sha256"])
async def test_check_domain_verifies_stored_dkim_keys_against_dns(
    check: Check, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, algorithm: Algorithm
) -> None:
    """A wrong published key fails, and so does a broken signer."""
    pem = generate(algorithm)
    (tmp_path / "key").write_text(pem)
    assert await check({}, "add", "example.test", "s1", f"--key={tmp_path}/key", command="dkim") == exits.OK

    async def check_with(published: str) -> int:
        zones = VALID_ZONES | {
            "s1._domainkey.example.test": {"TXT": [re.findall(".{1,255}", build_txt_record(published))]}
        }
        return await check(zones, "example.test", "--ip", "192.0.2.10")

    assert await check_with(pem) == exits.OK
    assert await check_with(generate(algorithm)) == exits.FAILURE
    monkeypatch.setattr("mtaq.protocols.mailauth.dkim_sign_key.SigningKey.sign", lambda self, digest: bytes(64))
    assert await check_with(pem) == exits.FAILURE


async def test_check_domain_evaluates_spf_for_every_ip_in_source_pools(
    check: Check, capsys: pytest.CaptureFixture[str]
) -> None:
    zones = VALID_ZONES | {
        "example.test": {"TXT": ["v=spf1 mx include:spf.example.test -all"], "MX": [[10, "mx.example.test"]]},
        "spf.example.test": {"TXT": ["v=spf1 a:out.example.test -all"]},
    }
    assert await check({}, "add", "bulk", "192.0.2.1", "2001:db8::10", "192.0.2.77", command="pool") == exits.OK
    await check(zones, "example.test", "--smtp-default-ips=127.0.0.1")
    problems = [line.split()[-3:] for line in topic_lines(capsys.readouterr().out, "SPF") if "result for" in line]
    assert problems == [["127.0.0.1", "is", "fail"], ["192.0.2.77", "is", "fail"]]


async def test_check_domain_suggests_spf_include_and_skips_ptr_with_smarthost(
    check: Check, capsys: pytest.CaptureFixture[str]
) -> None:
    """With a smarthost, receivers never see our own IPs."""
    await check({"bare.test": {"A": ["192.0.2.1"]}}, "bare.test", "--smarthost=relay.test")
    output = capsys.readouterr().out
    assert "v=spf1 include:" in output
    assert "ip4:" not in output
    assert not topic_lines(output, "PTR")


@pytest.mark.parametrize(("has_records", "symbol"), [(True, "✓"), (False, "✗")])
async def test_check_domain_requires_mx_and_spf_records_for_feedback_domain(check, capsys, has_records, symbol):
    records = {"MX": [[10, "out.example.test"]], "TXT": ["v=spf1 ip4:192.0.2.10 -all"]}
    zones = VALID_ZONES | {"feedback.example.test": records if has_records else {"A": ["192.0.2.10"]}}
    await check(zones, "example.test", "--ip", "192.0.2.10", "--feedback-address=bounces@feedback.example.test")
    output = capsys.readouterr().out
    assert [topic_lines(output, topic)[-1][0] for topic in ("Feedback MX", "Feedback SPF")] == [symbol, symbol]


@pytest.mark.parametrize(
    ("feedback_domain", "tags", "has_key", "symbol"),
    [
        ("feedback.example.test", "", False, "✓"),
        ("feedback.example.test", "; aspf=s", False, "!"),
        ("feedback.other.test", "", False, "!"),
        ("feedback.other.test", "", True, "✓"),
    ],
)
async def test_check_domain_reports_alignment_of_return_paths(check, capsys, feedback_domain, tags, has_key, symbol):
    if has_key:
        assert await check({}, "generate", "example.test", "s2", command="dkim") == exits.OK
    zones = VALID_ZONES | {"_dmarc.example.test": {"TXT": [f"v=DMARC1; p=reject{tags}"]}}
    await check(zones, "example.test", "--ip", "192.0.2.10", f"--feedback-address=bounces@{feedback_domain}")
    assert [line[0] for line in topic_lines(capsys.readouterr().out, "Alignment")] == [symbol]
