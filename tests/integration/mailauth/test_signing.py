"""Outbound DKIM and ARC signing, verified at the sink by mtaq, dkimpy and OpenDKIM."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import dkim
import pytest

from mtaq.protocols.mailauth.arc import check_arc
from mtaq.protocols.mailauth.arc_chain import find_chain
from mtaq.protocols.mailauth.dkim import check_dkim, find_signatures
from mtaq.protocols.mailauth.dkim_message import SignedMessage
from mtaq.rules.types.dkim import DkimKey, build_txt_record, generate, parse_key_fields
from tests.support import opendkim
from tests.support.delivery import START, DeliveryHarness, options, outbox_json, set_rules
from tests.support.dns_server import DnsServer
from tests.support.in_process_sink import InProcessSink, scripted
from tests.support.keys import ed25519_pem, ed25519_record, rsa_pem, rsa_record
from tests.support.rules import about
from tests.support.zones import Zones, run_with_zones, split_zones

ZONES: Zones = {
    "rsa._domainkey.example.com": {"TXT": [rsa_record()]},
    "ed._domainkey.example.com": {"TXT": [ed25519_record()]},
}
RSA = {"domain": "example.com", "selector": "rsa", "key": rsa_pem()}
ED25519 = {"domain": "example.com", "selector": "ed", "key": ed25519_pem()}
CONTENT = (
    "From: Ada <ada@example.com>\nTo: bob@example.net\nSubject: Ünïcode  and blanks \n"
    "List-Unsubscribe: <https://example.com/u>\nMIME-Version: 1.0\nContent-Type: text/plain; charset=utf-8\n"
    "Content-Transfer-Encoding: 8bit\n\n.dot\n..\nzwölf  Boxkämpfer \t\n\n\n"
)
PNG = b"\x89PNG\r\n\x1a\n\0\xff\r\r"
BINARY = (
    b'From: ada@example.com\r\nMIME-Version: 1.0\r\nContent-Type: multipart/mixed; boundary="b"\r\n'
    b"Content-Transfer-Encoding: binary\r\n\r\n--b\r\n\r\ntext\r\n"
    b"--b\r\nContent-Type: image/png\r\nContent-Transfer-Encoding: binary\r\n\r\n" + PNG + b"\r\n--b--\r\n"
)

needs_opendkim = pytest.mark.skipif(not opendkim.OPENDKIM.exists(), reason="install opendkim (Debian package)")


@asynccontextmanager
async def delivery(directory: Path, script: str = "") -> AsyncIterator[tuple[DeliveryHarness, InProcessSink]]:
    """A delivery service whose mail goes to a sink."""
    async with scripted(directory, script) as sink:
        settings = options(smtp_sink_address="127.0.0.1", smtp_sink_port=sink.port)
        async with DeliveryHarness(options=settings) as harness:
            yield harness, sink


async def deliver(
    directory: Path, message: dict[str, Any], *, script: str = "", dkim_keys: tuple[Any, ...] = ()
) -> bytes:
    """Deliver *message*, and return the content that the sink received."""
    async with delivery(directory, script) as (harness, sink):
        set_rules(harness.control, "dkim_keys", *dkim_keys)
        await harness.deliver(message)
        result = harness.result("results")
        assert (result["state"], result["result"]) == ("message", "accepted"), result
        [content] = sink.contents()
        return content


def message_to_sign(**properties: Any) -> dict[str, Any]:
    """Return an outbox message that requests an RSA and an Ed25519 signature."""
    return outbox_json(**{"mime": CONTENT, "dkim": [RSA, ED25519]} | properties)


def verify(content: bytes, zones: Zones = ZONES) -> dict[str, str]:
    """Return mtaq's verification result for each selector."""
    result = run_with_zones(check_dkim(find_signatures(SignedMessage(content)), now=START), zones)
    return {signature.signature_id.selector: signature.result for signature in result.signatures}


def verify_with_dkimpy(content: bytes) -> list[bool]:
    """Return dkimpy's verification result for each signature, from top to bottom."""
    count = SignedMessage(content).count(b"dkim-signature")
    return [bool(dkim.DKIM(content).verify(idx=index, dnsfunc=lookup_txt)) for index in range(count)]


def lookup_txt(name: bytes, timeout: int = 5) -> bytes:
    """The DNS callback for dkimpy."""
    return str(ZONES[name.decode().rstrip(".")]["TXT"][0]).encode()


@pytest.mark.peers
@needs_opendkim
@pytest.mark.parametrize("canonicalization", ["relaxed/relaxed", "simple/simple", "relaxed/simple", "simple/relaxed"])
async def test_dkim_signatures_verify_with_opendkim_and_dkimpy_for_every_canonicalization(
    canonicalization: str, tmp_path: Path
) -> None:
    keys = [key | {"canonicalization": canonicalization} for key in (RSA, ED25519)]
    content = await deliver(tmp_path, message_to_sign(dkim=keys))
    assert verify(content) == {"rsa": "pass", "ed": "pass"}
    assert verify_with_dkimpy(content) == [True, True]
    async with DnsServer(split_zones(ZONES)) as server:
        assert await opendkim.verdicts(content, server.address, tmp_path) == {"rsa": "pass", "ed": "pass"}
        altered = content.replace(b"zw\xc3\xb6lf", b"elf")
        assert await opendkim.verdicts(altered, server.address, tmp_path) == {"rsa": "fail", "ed": "fail"}


@pytest.mark.peers
@needs_opendkim
async def test_adding_an_oversigned_header_breaks_dkim_signature(tmp_path: Path) -> None:
    content = await deliver(tmp_path, message_to_sign(dkim=RSA | {"oversign": ["subject", "reply-to"]}))
    async with DnsServer(split_zones(ZONES)) as server:
        for field in (b"From: x@example.net\r\n", b"Subject: new\r\n", b"Reply-To: x@example.net\r\n"):
            assert await opendkim.verdicts(field + content, server.address, tmp_path) == {"rsa": "fail"}
        assert await opendkim.verdicts(b"X-Trace: 1\r\n" + content, server.address, tmp_path) == {"rsa": "pass"}


async def test_header_edits_are_applied_before_dkim_signing(tmp_path: Path) -> None:
    edits = {"replace": {"Subject": "Grüße"}, "append": {"List-Id": "<l.example.com>"}, "remove": ["To"]}
    content = await deliver(tmp_path, message_to_sign(headers=edits))
    assert b"List-Id: <l.example.com>\r\n\r\n" in content
    assert verify(content) == {"rsa": "pass", "ed": "pass"}
    assert verify_with_dkimpy(content) == [True, True]


async def test_configured_dkim_key_signs_in_addition_to_per_message_keys(tmp_path: Path) -> None:
    pem = generate("ed25519-sha256")
    key = DkimKey(
        domain="example.org",
        selector="s2036",
        **parse_key_fields(pem),
        signs=(
            "*.example.com",
            "example.com",
        ),
        **about(),
    )
    content = await deliver(tmp_path, message_to_sign(), dkim_keys=(key,))
    zones = ZONES | {"s2036._domainkey.example.org": {"TXT": [build_txt_record(pem)]}}
    assert verify(content, zones) == {"rsa": "pass", "ed": "pass", "s2036": "pass"}


@pytest.mark.parametrize("script", ["", "without: 8BITMIME"])
async def test_dkim_signature_of_8bit_mail_verifies_with_and_without_8bitmime(script: str, tmp_path: Path) -> None:
    """A server without 8BITMIME gets quoted-printable."""
    header = "From: ada@example.com\r\nMIME-Version: 1.0\r\nContent-Type: text/plain; charset=utf-8\r\n"
    mime = f"{header}Content-Transfer-Encoding: 8bit\r\n\r\nzwölf\r\n"
    content = await deliver(tmp_path, message_to_sign(mime=mime, dkim=RSA), script=script)
    assert content.isascii() is bool(script)
    assert (b"quoted-printable\r\n\r\nzw=C3=B6lf\r\n" in content) is bool(script)
    assert verify(content) == {"rsa": "pass"}
    assert verify_with_dkimpy(content) == [True]


@pytest.mark.parametrize("script", ["", "without: BINARYMIME", "without: CHUNKING"])
async def test_dkim_signature_of_binary_mail_verifies_with_and_without_binarymime(script: str, tmp_path: Path) -> None:
    """A server without BINARYMIME gets base64."""
    message = message_to_sign(body="binarymime", dkim=RSA)
    del message["mime"]
    message["mime-base64"] = b64encode(BINARY).decode()
    content = await deliver(tmp_path, message, script=script)
    assert (PNG in content) is (not script)
    assert (b"Content-Transfer-Encoding: base64\r\n\r\niVBORw0KGgoA/w0N\r\n--b--\r\n" in content) is bool(script)
    assert verify(content) == {"rsa": "pass"}
    if script:  # dkimpy treats a bare LF as a line ending
        assert verify_with_dkimpy(content) == [True]


@pytest.mark.parametrize("key", [RSA, ED25519], ids=["rsa", "ed25519"])
async def test_arc_chain_verifies_after_sealing_at_two_hops(key: dict[str, Any], tmp_path: Path) -> None:
    dkim_and_arc = key | {"protocols": ["dkim", "arc"]}
    checks = [{"spf": "pass", "smtp.mailfrom": "ada@example.com"}, {"arc": "none"}]
    directories = [tmp_path / "first", tmp_path / "second"]
    for directory in directories:
        directory.mkdir()
    content = await deliver(
        directories[0], message_to_sign(dkim=dkim_and_arc, checks=checks, hostname="mx.example.com")
    )
    second_hop = message_to_sign(mime=content.decode(), dkim=dkim_and_arc, checks=[{"arc": "pass", "instances": 1}])
    content = await deliver(directories[1], second_hop)
    result = run_with_zones(check_arc(find_chain(SignedMessage(content)), now=START), ZONES)
    assert (result.result, result.instances) == ("pass", 2)
    if key is RSA:  # dkimpy supports only RSA for ARC
        verdict, _, reason = dkim.arc_verify(content, dnsfunc=lookup_txt)
        assert verdict == b"pass", reason


async def test_dkim_signatures_of_large_message_verify(tmp_path: Path) -> None:
    """Large bodies are hashed in a thread."""
    content = await deliver(tmp_path, message_to_sign(mime=CONTENT + "x  y\t\n" * 100_000))
    assert verify(content) == {"rsa": "pass", "ed": "pass"}


async def test_dkim_private_key_is_kept_for_retry_but_not_in_results_logs_or_journal(tmp_path: Path) -> None:
    async with delivery(tmp_path, "rcpt: 450 4.2.1 later") as (harness, sink):
        await harness.deliver(message_to_sign(dkim=ED25519 | {"expire": 86_400}))
        [retry] = harness.queues.stored["outbox"]
        [retry_result] = harness.queues.stored["retry"]
        assert retry.json["dkim"]["key"] == ed25519_pem()
        assert retry_result.json["dkim"] == {"domain": "example.com", "selector": "ed", "expire": 86_400}
        secret = ed25519_pem().splitlines()[1]
        assert secret not in repr(harness.lines.records)
        assert secret not in repr(harness.journal.entries)
        assert not sink.contents()


async def test_invalid_dkim_key_fails_message_before_connecting(tmp_path: Path) -> None:
    async with delivery(tmp_path) as (harness, sink):
        await harness.deliver(message_to_sign(dkim=RSA | {"key": "-----BEGIN PRIVATE KEY-----\nSECRET\n"}))
        result = harness.result("results")
        assert (result["state"], result["result"]) == ("process", "invalid")
        assert result["description"] == "dkim.key: not a PEM private key"
        assert sink.lines() == []
        assert "SECRET" not in repr([stored.json for stored in harness.queues.stored["results"]])
