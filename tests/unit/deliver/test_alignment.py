"""When a signed return path would break DMARC, or a smarthost's check of the sender."""

from __future__ import annotations

import asyncio

import pytest

from mtaq.config import load
from mtaq.deliver.alignment import AlignmentChecker
from mtaq.deliver.routing.router import build_smarthost_route
from mtaq.deliver.routing.sender import is_sender_fixed
from mtaq.model.dns import DnsAnswer, DnsStatus
from mtaq.rules.types.route import default_route


async def may_break(tags, headers="From: a@example.org", sender="example.org", new="other.test", signers=()):
    """Check a message, given the tags of example.org's DMARC record. Lookups fail if *tags* is ``None``."""

    async def lookup(query):
        if tags is None:
            return DnsAnswer(DnsStatus.FAILED)
        if tags and query.name in ("_dmarc.example.org", "_dmarc.xn--bcher-kva.test"):
            return DnsAnswer(DnsStatus.RECORDS, ((f"v=DMARC1; {tags}".encode(),),))
        return DnsAnswer(DnsStatus.NO_NAME)

    return await AlignmentChecker(lambda: lookup).may_break_dmarc(
        f"{headers}\r\n\r\nx".encode(), sender_domain=sender, new_domain=new, signing_domains=signers
    )


@pytest.mark.parametrize(
    ("tags", "mail", "expected"),
    [
        ("", {}, False),
        ("p=reject", {}, True),
        ("p=none", {}, True),
        ("p=reject", {"new": "feedback.example.org"}, False),
        ("p=reject", {"new": "notexample.org"}, True),
        ("p=reject; aspf=s", {"new": "feedback.example.org"}, True),
        ("p=reject; aspf=s", {"new": "example.org"}, False),
        ("p=reject; aspf=s", {"signers": ["mail.example.org"]}, False),
        ("p=reject; adkim=s", {"signers": ["mail.example.org"]}, True),
        ("p=reject", {"signers": ["other.test"]}, True),
        ("p=reject", {"sender": "third.test"}, False),
        ("p=reject", {"headers": "From: a@news.example.org"}, True),
        ("p=reject", {"headers": "From: a@other.test, a@example.org"}, True),
        ("p=reject", {"headers": "From: a@bücher.test", "sender": "bücher.test"}, True),
        ("p=reject", {"headers": "From: a@example.org\r\nDKIM-Signature: d=example.org"}, True),
        ("", {"headers": "From: a@example.org\r\nFrom: b@example.org"}, True),
        (None, {"new": "feedback.example.org"}, True),
        (None, {"signers": ["example.org"]}, False),
        (None, {"headers": "Subject: no author"}, False),
    ],
)
async def test_new_return_path_may_break_dmarc_only_without_other_alignment(tags, mail, expected):
    assert await may_break(tags, **mail) is expected


async def test_unresponsive_dns_keeps_return_path_and_delays_only_the_first_message(monkeypatch):
    monkeypatch.setattr("mtaq.deliver.alignment.LOOKUP_TIMEOUT_S", 0)
    checks = []

    def new_lookup():
        checks.append(None)
        return lambda _: asyncio.Event().wait()

    checker, domains = AlignmentChecker(new_lookup), {"sender_domain": "a.test", "new_domain": "b.test"}
    for _ in range(2):
        assert await checker.may_break_dmarc(b"From: a@a.test\r\n\r\n", signing_domains=(), **domains)
    assert len(checks) == 1


@pytest.mark.parametrize(
    "keys",
    [
        "smarthost=relay.test smarthost-username=a smarthost-password=b",
        "smarthost=relay.test smarthost-username=a smarthost-oauth2-token-file=/run/token",
        "smarthost-provider=gmail smarthost-username=a smarthost-password=b",
    ],
)
@pytest.mark.parametrize("opts_in", [False, True])
def test_smarthost_with_login_fixes_the_sender_unless_it_opts_in(keys, opts_in):
    overrides = [f"--{key}" for key in (*keys.split(), f"smarthost-signed-return-path={str(opts_in).lower()}")]
    rule = default_route(load(path=None, environ={}, overrides=overrides).deliver)
    assert is_sender_fixed(build_smarthost_route(rule), rule) is not opts_in
