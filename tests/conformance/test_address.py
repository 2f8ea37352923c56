"""Address test vectors from email-validator and is_email(), run against the parser and an SMTP session."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from mtaq.protocols.smtp.grammar import parse_mailbox, to_a_label_domain
from tests.conformance.vectors import cases, departs
from tests.support.dialog import DEFAULT_OPTIONS, SessionTransport

pytestmark = pytest.mark.compiled

CASES = [(suite, case) for suite in ("address/email-validator", "address/isemail") for case in cases(suite)]
each_case = pytest.mark.parametrize(
    ("suite", "case"), CASES, ids=lambda value: value if isinstance(value, str) else str(value["id"])
)


def is_mailbox(text: str, *, strict: bool, smtputf8: bool) -> bool:
    try:
        parse_mailbox(text, strict=strict, smtputf8=smtputf8)
    except ValueError:
        return False
    return True


def verdict(text: str, *, strict: bool) -> str:
    """Return the verdict in the terms that the vectors use."""
    if is_mailbox(text, strict=strict, smtputf8=False):
        return "valid"
    return "valid-utf8" if is_mailbox(text, strict=strict, smtputf8=True) else "invalid"


def wanted(case: dict[str, Any]) -> tuple[str, ...]:
    word = case["rfc5321_mailbox"]
    return ("valid-utf8", "invalid") if word == "unclear" else (word,)


@each_case
def test_strict_address_validation_matches_test_vectors(suite: str, case: dict[str, Any]) -> None:
    """See RFC 5321 and RFC 6531."""
    assert (verdict(case["address"], strict=True) in wanted(case)) is not departs(suite, case["id"])


@each_case
def test_loose_address_validation_accepts_every_address_that_strict_validation_does(
    suite: str, case: dict[str, Any]
) -> None:
    strict = verdict(case["address"], strict=True)
    if strict != "invalid":
        assert verdict(case["address"], strict=False) == strict


@pytest.mark.parametrize("case", [case for _, case in CASES if "ascii_domain" in case], ids=lambda case: case["id"])
def test_address_domain_normalization_matches_test_vectors(case: dict[str, Any]) -> None:
    address = parse_mailbox(case["address"], strict=True, smtputf8=True)
    assert address.domain == case["domain"]
    assert to_a_label_domain(address.domain) == case["ascii_domain"]


@pytest.mark.slow
@each_case
@pytest.mark.parametrize("strict", [True, False])
async def test_rcpt_reply_agrees_with_address_parser(suite: str, case: dict[str, Any], strict: bool) -> None:
    text = case["address"]
    # A lone surrogate cannot be encoded; the bytes that some programs send for it are invalid UTF-8.
    line = f"RCPT TO:<{text}>\r\n".encode("utf-8", "surrogatepass")
    transport = SessionTransport(replace(DEFAULT_OPTIONS, strict_addresses=strict, lenient=not strict))
    await transport.send(b"EHLO c.test\r\nMAIL FROM:<> SMTPUTF8\r\n")
    for _ in range(3):
        await transport.read_reply()
    await transport.send(line)
    reply = await transport.read_reply()
    assert reply is not None
    assert (reply[0][:3] == "250") is (verdict(text, strict=strict) != "invalid")
