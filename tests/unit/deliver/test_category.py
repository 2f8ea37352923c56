"""Failure categories and scopes."""

from __future__ import annotations

import pytest
from reference.schema import CATEGORIES

from mtaq.cli.sink.script import PROVIDER_REPLIES
from mtaq.deliver.attempt_result import AttemptResult, result_from_reply
from mtaq.deliver.category import failure_category, failure_scope, last_greylisted_ip
from mtaq.model.outcome import ResultCode, State
from mtaq.model.reply import Reply
from mtaq.protocols.reports.categories import categorize_reply
from tests.support.cost import assert_linear_time

pytestmark = pytest.mark.compiled


def refusal(state: State, code: int, status: str | None = None, text: str = "") -> AttemptResult:
    return result_from_reply(state, Reply(code, status, (text,)))


REPLIES = [
    (550, "5.1.1", "no such user here", "bad-mailbox"),
    (550, None, "User unknown", "bad-mailbox"),
    (550, "5.1.1", "", "bad-mailbox"),
    (551, "5.1.6", "not our customer", "bad-mailbox"),
    (550, "5.1.10", "", "bad-domain"),
    (550, "5.1.2", "", "bad-domain"),
    (554, "5.7.1", "<bob@example.com>: Relay access denied", "policy"),
    (554, "5.7.1", "<bob@example.com>: Recipient address rejected: Access denied", "policy"),
    (550, "5.4.1", "Recipient address rejected: Access denied", "bad-mailbox"),
    (554, "5.2.0", "STOREDRV.Submission.Exception:SendAsDeniedException", "policy"),
    (550, None, "Verification failed for <ada@example.org> No Such User Here Sender verify failed", "policy"),
    (550, None, "mailbox unavailable Sender address is not allowed.", "policy"),
    (550, None, "Sender domain not found", "policy"),
    (550, None, "Your account has been suspended", "policy"),
    (550, "5.7.27", "Sender address has null MX", "policy"),
    (501, "5.1.7", "Invalid address", "policy"),
    (501, "5.1.0", "Emetteur invalide. Invalid Sender.", "policy"),
    (550, "5.2.0", "Mail rejete", "other"),
    (450, "4.2.1", "", "other"),
    (450, "4.2.1", "The user you are trying to contact is receiving mail too quickly", "rate"),
    (450, "4.2.1", "Peak SMTP relay limit exceeded for customer", "rate"),
    (550, "5.4.5", "Daily user sending quota exceeded", "rate"),
    (451, "4.7.500", "Server busy. Please try again later from [192.0.2.1]", "rate"),
    (451, "4.7.652", "The mail server has exceeded the maximum number of connections", "rate"),
    (550, "5.7.708", "Access denied, traffic not accepted from this IP", "reputation"),
    (553, "5.7.2", "[TSS09] All messages from 192.0.2.1 will be permanently deferred", "reputation"),
    (421, "4.7.27", "Your email has been rate limited because SPF authentication didn't pass", "auth"),
    (421, "4.7.30", "Your email has been rate limited because DKIM authentication didn't pass", "auth"),
    (421, "4.7.29", "Your email has been rate limited because you're not using a TLS connection", "tls"),
    (554, None, "This mailbox is no longer valid", "bad-mailbox"),
    (552, None, "Message is too long.", "content"),
    (550, "5.1.1", "<bulk@example.com>: unknown", "bad-mailbox"),
    (550, "5.1.1", "quotations@spam.example... unknown", "bad-mailbox"),
    (550, "5.1.1", "<sender@example.com>: Recipient address rejected", "bad-mailbox"),
    (552, "5.2.2", "", "quota"),
    (452, "4.2.2", "over quota", "quota"),
    (452, None, "", "quota"),
    (450, "4.7.1", "Greylisted, try again in 300 seconds", "greylist"),
    (451, "4.7.1", "Graylisting in action", "greylist"),
    (450, None, "Please try again later", "greylist"),
    (550, None, "Please try again later", "other"),
    (451, "4.3.0", "Temporary system problem. Try again later.", "other"),
    (451, None, "Temporary local problem - please try later", "other"),
    (421, "4.7.0", "too many connections from your IP", "rate"),
    (451, "4.7.650", "temporarily rate limited due to IP reputation", "rate"),
    (554, "5.7.1", "listed at zen.spamhaus.org", "reputation"),
    (550, "5.7.1", "message looks like spam", "spam"),
    (550, "5.7.1", "This message is not RFC 5322 compliant. To reduce the amount of spam it is blocked", "content"),
    (552, "5.3.4", "", "content"),
    (554, "5.6.1", "", "content"),
    (550, "5.7.1", "not allowed", "policy"),
    (553, "5.1.8", "Domain of sender address ada@example.org does not exist", "policy"),
    (450, "4.7.25", "Client host rejected: cannot find your reverse hostname", "policy"),
    (530, "5.7.0", "authentication required", "auth"),
    (535, "5.7.8", "", "auth"),
    (550, "5.7.26", "", "auth"),
    (530, "5.7.0", "Must issue a STARTTLS command first", "tls"),
    (454, "4.7.4", "", "tls"),
    (554, "5.4.6", "Too many hops", "network"),
    (451, "4.4.2", "", "network"),
    (451, "4.3.0", "disk", "other"),
    (550, None, "no", "other"),
]  # fmt: skip


@pytest.mark.parametrize(("code", "status", "text", "expected"), REPLIES)
def test_rejection_is_categorized_by_text_then_status_then_code(
    code: int, status: str | None, text: str, expected: str
) -> None:
    assert failure_category(refusal("rcptto", code, status, text)) == expected


#: The result category for each kind of canned sink reply.
KINDS = {"unknown": "bad-mailbox", "connections": "rate"}
#: Texts whose category differs from the name that the sink gives them.
BY_THEIR_PAGES = {"yahoo:spam": "policy", "gmx:spam": "policy", "outlook:greylist": "rate"}


@pytest.mark.parametrize("name", PROVIDER_REPLIES)
def test_large_provider_replies_are_categorized(name: str) -> None:
    kind = name.partition(":")[2]
    text = PROVIDER_REPLIES[name].fault.reply
    expected = BY_THEIR_PAGES.get(name, KINDS.get(kind, kind))
    assert categorize_reply(text.code, text.status, text.text) == expected


def test_every_category_has_a_test_case() -> None:
    assert {expected for *_, expected in REPLIES} == set(CATEGORIES)


@pytest.mark.parametrize(
    ("state", "result", "expected"),
    [
        ("dns", "timeout", "network"),
        ("dns", "error", "bad-domain"),
        ("connect", "timeout", "network"),
        ("message", "lost", "network"),
        ("starttls", "error", "tls"),
        ("auth", "error", "auth"),
        ("process", "invalid", "bad-mailbox"),
        ("process", "timeout", "other"),
        ("bind", "error", "other"),
        ("suppression", "error", "policy"),
    ],
)
def test_failure_without_reply_is_categorized_by_stage(state: State, result: ResultCode, expected: str) -> None:
    assert failure_category(AttemptResult(state=state, result=result, description="")) == expected


def test_success_has_no_category_or_scope() -> None:
    delivered = refusal("message", 250)
    assert (failure_category(delivered), failure_scope(delivered)) == (None, None)


@pytest.mark.parametrize(
    ("attempt_result", "expected"),
    [
        (refusal("intro", 421, "4.3.2", "shutting down"), "host"),
        (refusal("ehlo", 450, "4.7.0", "busy"), "host"),
        (refusal("mailfrom", 421, "4.3.2", "going down"), "host"),
        (refusal("mailfrom", 451, "4.3.2", ""), "host"),
        (AttemptResult(state="connect", result="timeout", description=""), "host"),
        (AttemptResult(state="data", result="lost", description=""), "host"),
        (refusal("intro", 421, "4.7.0", "too many connections from your IP"), "site"),
        (refusal("rcptto", 421, "4.7.28", "unusual rate of unsolicited mail"), "site"),
        (refusal("intro", 554, "5.7.1", "listed at zen.spamhaus.org"), "site"),
        (AttemptResult(state="dns", result="error", description=""), "site"),
        (refusal("auth", 535, "5.7.8", ""), "site"),
        (refusal("rcptto", 450, "4.2.1", "The user is receiving mail too quickly"), "recipient"),
        (refusal("rcptto", 550, "5.1.1", ""), "recipient"),
        (refusal("message", 552, "5.2.2", "over quota"), "recipient"),
        (refusal("rcptto", 450, "4.7.1", "greylisted"), "recipient"),
        (AttemptResult(state="suppression", result="error", code=550, description="", final=True), "recipient"),
        (AttemptResult(state="process", result="invalid", code=553, description="", final=True), "recipient"),
        (refusal("message", 554, "5.7.1", "looks like spam"), "message"),
        (refusal("mailfrom", 550, "5.1.8", "sender rejected"), "message"),
        (AttemptResult(state="bind", result="error", description="", final=True), "here"),
        (AttemptResult(state="process", result="timeout", code=554, description="", final=True), "here"),
    ],
)
def test_failure_scope_identifies_what_is_affected(attempt_result: AttemptResult, expected: str) -> None:
    assert failure_scope(attempt_result) == expected


def test_finds_source_ip_of_last_greylisted_attempt() -> None:
    greylisted = {"category": "greylist", "from": "192.0.2.1"}
    assert last_greylisted_ip([greylisted, {"category": "network", "from": "192.0.2.2"}]) == "192.0.2.1"
    assert last_greylisted_ip([greylisted, greylisted | {"from": "192.0.2.3"}]) == "192.0.2.3"
    assert last_greylisted_ip([{"category": "rate", "from": "192.0.2.2"}]) is None
    assert last_greylisted_ip(["nonsense", {"category": "greylist"}, None]) is None


@pytest.mark.slow
@pytest.mark.parametrize("word", ["sender ", "blocked ", "client host ", "try a", "tls ", "message too "])
def test_long_reply_is_categorized_in_linear_time(word: str) -> None:
    assert_linear_time(lambda text: categorize_reply(450, None, text), lambda count: word * count, 10_000)


@pytest.mark.parametrize(
    ("attempt_result", "expected"),
    [
        (refusal("mailfrom", 550, "5.1.1", "user unknown"), "policy"),
        (refusal("ehlo", 550, None, "host not found"), "policy"),
        (refusal("rcptto", 550, "5.1.1", "<Ada@example.org>: user unknown"), "policy"),
        (refusal("rcptto", 550, "5.1.1", "ada@example.org to bob@example.com: user unknown"), "bad-mailbox"),
        (AttemptResult(state="process", result="invalid", code=553, status="5.1.7", description=""), "policy"),
    ],
)
def test_sender_errors_do_not_blame_the_recipient(attempt_result: AttemptResult, expected: str) -> None:
    """The SMTP stage and the echoed address count, not only the wording."""
    assert failure_category(attempt_result, "ada@example.org", "bob@example.com") == expected
