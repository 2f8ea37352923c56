"""Rejecting mail because of SPF, DMARC or spam checks."""

from __future__ import annotations

from dataclasses import replace

import pytest

from mtaq.config.message_checks import RejectingCheck
from mtaq.protocols.mailauth.dmarc import DmarcResult
from mtaq.protocols.mailauth.spam import SpamResult
from mtaq.receive.check_rejection import find_check_rejection
from mtaq.receive.check_report import CheckReport, InconclusiveResult
from mtaq.receive.checks import CheckRunner
from mtaq.receive.spam.rspamd import parse_response
from tests.unit.receive.checking import CONTENT, HAM, ORIGIN, SPAM, Dns
from tests.unit.receive.fakes import event_log

pytestmark = pytest.mark.compiled

ALL: tuple[RejectingCheck, ...] = ("spf", "dmarc", "spam")

FAILED = DmarcResult("fail", "example.org", "reject", "example.org", reason="neither SPF nor DKIM passed")


async def spf_report(record: bytes, **more: tuple[tuple[bytes, ...], ...]) -> CheckReport:
    """Return the SPF report for a domain with *record*."""
    records = {("example.org", "TXT"): ((record,),), **{(name, "TXT"): texts for name, texts in more.items()}}
    return await CheckRunner(Dns(records), events=event_log()[0]).run(CONTENT, ORIGIN, ("spf",))


async def test_spf_fail_is_rejected_with_5_7_23() -> None:
    refusal = find_check_rejection(await spf_report(b"v=spf1 -all"), ALL, ORIGIN)
    assert refusal is not None
    reply, reason = refusal
    assert (reply.code, reply.status) == (550, "5.7.23")
    assert "198.51.100.7 is not allowed to send mail for example.org" in reply.text
    assert reason.startswith("SPF: ")


async def test_spf_rejection_includes_domain_explanation() -> None:
    records = await spf_report(b"v=spf1 exp=e.test -all", **{"e.test": ((b"see http://%{d}/ for %{i}",),)})
    refusal = find_check_rejection(records, ALL, ORIGIN)
    assert refusal is not None
    assert refusal[0].text == "SPF: example.org explains: see http://example.org/ for 198.51.100.7"


@pytest.mark.parametrize(
    "raw", [b"a\r\n250 2.0.0 ok", b"\x1b[2J", "é".encode(), b"x" * 3000, b"250 2.0.0 ok\n", b"\x00"]
)
async def test_hostile_spf_explanation_yields_valid_reply_line(raw: bytes) -> None:
    """See RFC 5321 §4.5.3.1.5."""
    texts = (tuple(raw[at : at + 255] for at in range(0, len(raw), 255)),)
    refusal = find_check_rejection(await spf_report(b"v=spf1 exp=e.test -all", **{"e.test": texts}), ALL, ORIGIN)
    assert refusal is not None
    wire = refusal[0].wire
    assert wire.count(b"\r\n") == 1
    assert len(wire) <= 512
    assert wire.removesuffix(b"\r\n").decode("ascii").isprintable()


@pytest.mark.parametrize("record", [b"v=spf1 ~all", b"v=spf1 ?all", b"v=spf1 +all", b"v=spf1 nonsense", b"none"])
async def test_spf_results_other_than_fail_are_not_rejected(record: bytes) -> None:
    assert find_check_rejection(await spf_report(record), ALL, ORIGIN) is None


def test_dmarc_fail_with_reject_policy_is_rejected() -> None:
    refusal = find_check_rejection(CheckReport({"dmarc": FAILED}), ALL, ORIGIN)
    assert refusal is not None
    assert str(refusal[0]) == "550 5.7.1 rejected per DMARC policy for example.org"
    assert refusal[1] == "DMARC: neither SPF nor DKIM passed"


@pytest.mark.parametrize(
    "result",
    [
        replace(FAILED, policy="quarantine"),
        replace(FAILED, policy="none"),
        replace(FAILED, test=True),
        replace(FAILED, result="pass"),
        replace(FAILED, result="temperror"),
        DmarcResult("none"),
    ],
)
def test_other_dmarc_results_are_not_rejected(result: DmarcResult) -> None:
    assert find_check_rejection(CheckReport({"dmarc": result}), ALL, ORIGIN) is None


def test_message_without_usable_from_is_rejected_by_dmarc() -> None:
    refusal = find_check_rejection(CheckReport({"dmarc": DmarcResult("permerror", reason="no From")}), ALL, ORIGIN)
    assert refusal is not None
    assert "From header" in refusal[0].text


@pytest.mark.parametrize("domain", ["a b.test", "a\r\nb", "-", "x" * 300, "é.test"])
def test_invalid_domain_is_not_echoed_in_reply(domain: str) -> None:
    refusal = find_check_rejection(CheckReport({"dmarc": replace(FAILED, domain=domain)}), ALL, ORIGIN)
    assert refusal is not None
    assert domain == "-" or domain not in refusal[0].text


def test_spam_is_rejected_without_revealing_score() -> None:
    refusal = find_check_rejection(CheckReport({"spam": SPAM}), ALL, ORIGIN)
    assert refusal is not None
    assert str(refusal[0]) == "550 5.7.1 message rejected as spam"
    assert refusal[1] == "spam: spamassassin score 9.0, threshold 5.0"


@pytest.mark.parametrize("result", [HAM, SpamResult("temperror", "rspamd"), SpamResult("none", "rspamd")])
def test_ham_or_filter_failure_is_not_rejected(result: SpamResult) -> None:
    assert find_check_rejection(CheckReport({"spam": result}), ALL, ORIGIN) is None


def test_inconclusive_checks_do_not_reject() -> None:
    report = CheckReport({check: InconclusiveResult(check, "not finished in time") for check in ALL})
    assert find_check_rejection(report, ALL, ORIGIN) is None


def test_failed_check_rejects_only_if_configured() -> None:
    assert find_check_rejection(CheckReport({"dmarc": FAILED, "spam": SPAM}), (), ORIGIN) is None
    assert find_check_rejection(CheckReport({"dmarc": FAILED, "spam": SPAM}), ("spf",), ORIGIN) is None


async def test_authenticated_user_is_exempt_from_spf_and_dmarc_but_not_spam() -> None:
    user = replace(ORIGIN, user="ada")
    assert find_check_rejection(await spf_report(b"v=spf1 -all"), ALL, user) is None
    assert find_check_rejection(CheckReport({"dmarc": FAILED}), ALL, user) is None
    assert find_check_rejection(CheckReport({"dmarc": FAILED, "spam": SPAM}), ALL, user) is not None


@pytest.mark.parametrize("is_skipped", [b"false", b"true"])
def test_soft_reject_defers_the_message(is_skipped: bytes) -> None:
    """It applies only where the spam check is enforced, and a permanent rejection takes precedence."""
    spam = parse_response(b'{"action": "soft reject", "score": 0, "required_score": 15, "is_skipped": %s}' % is_skipped)
    reply, _ = find_check_rejection(CheckReport({"spam": spam}), ALL, replace(ORIGIN, user="ada"))
    assert (reply.code, reply.status) == (451, "4.7.1")
    assert find_check_rejection(CheckReport({"spam": spam}), ("spf",), ORIGIN) is None
    reply, _ = find_check_rejection(CheckReport({"spam": spam, "dmarc": FAILED}), ("spam", "dmarc"), ORIGIN)
    assert reply.code == 550
