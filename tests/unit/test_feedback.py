"""Feedback tokens, and what happens to feedback when its database or the broker fails."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import email
import quopri
import sqlite3
from dataclasses import replace
from types import SimpleNamespace

import orjson
import pytest

from mtaq.admin.inject import prepare_injection
from mtaq.broker.setup import create_broker, required_queues
from mtaq.config import ConfigErrors, load
from mtaq.deliver.attempt_result import AttemptResult
from mtaq.deliver.category import failure_category
from mtaq.deliver.intake import build_transaction, parse_envelope
from mtaq.deliver.routing.router import Route
from mtaq.deliver.routing.sender import is_sender_fixed
from mtaq.feedback.classify import classify_report
from mtaq.feedback.incoming import IncomingFeedback
from mtaq.feedback.outgoing import OutgoingFeedback
from mtaq.feedback.records import Feedback, SentMail
from mtaq.feedback.sealing import PropertySealer
from mtaq.feedback.service import FeedbackService
from mtaq.feedback.tokens import Tokens, mask_token
from mtaq.model.address import Address
from mtaq.model.errors import BadMessage, BrokerUnavailable, StoreUnavailable
from mtaq.model.outbox import decode_outbox
from mtaq.model.times import utc_now
from mtaq.protocols.reports import Report
from mtaq.receive.message import MessageRejected
from mtaq.receive.reports import ReportReader
from mtaq.rules.database import StateUnavailable
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.suppressions import Suppression
from mtaq.rules.types.rewrite import RewriteRule, RewriteRules
from mtaq.runtime.logs import open_log
from mtaq.templating.render import add_link_variable, render_message
from tests.support.waiting import MAX_WAIT_S

MAIL = {"envelope": "ada@example.org", "recipient": "ann@example.com", "copy-id": "c.1", "mime": "Subject: x\r\n\r\nx"}
SENT = SentMail(message_id="m.1", copy_id="c.1", recipient="ann@example.com", address="ann@example.com")


@pytest.fixture
async def broker_and_services(tmp_path):
    """A broker, and the feedback services of two processes."""
    options = {
        "data-directory": tmp_path, "rabbitmq-address": f"embedded://{tmp_path}/queue", "rabbitmq-results": "results",
        "feedback-address": f"{'b' * 27}@feedback.example.org", "unsubscribe-url": f"https://example.org/{'u' * 130}",
        "application-log": tmp_path / "log",
    }  # fmt: skip
    settings = load(path=None, environ={}, overrides=[f"--{key}={value}" for key, value in options.items()])
    broker = create_broker(settings, "test")
    await broker.start()
    await broker.declare(required_queues(settings))
    services = [FeedbackService(settings, broker, open_log(settings, clock=utc_now), utc_now) for _ in range(2)]
    await asyncio.gather(*(service.start() for service in services))
    yield broker, services
    await asyncio.gather(broker.close(), *(service.close() for service in services))


async def prepare(service, keeps_sender=False, rewrite_rules=(), **properties):
    message = decode_outbox(orjson.dumps(MAIL | properties))
    transaction = build_transaction(message, *parse_envelope(message, service.settings.deliver))
    rules = LiveRules(utc_now, lambda: None)
    rules.tables["rewrite_rules"] = RewriteRules(rewrite_rules)
    outgoing = OutgoingFeedback(service, rules, may_bounce=bool, is_trusted=bool)
    return await outgoing.prepare(message, transaction, keeps_sender=keeps_sender)


async def test_bounce_tracking_return_path_is_stable_across_hosts_and_retries_but_unique_per_copy(broker_and_services):
    _, (first, second) = broker_and_services
    path = (await prepare(first)).reverse_path
    assert len(path.local_part) == 64
    assert (await prepare(second, results=[{"attempt": 1}])).reverse_path == path
    for change in ({"copy-id": "c.2"}, {"recipient": "bob@example.com"}):
        assert (await prepare(first, **change)).reverse_path != path


async def test_smarthost_that_requires_a_fixed_sender_gets_feedback_header_but_no_tracking_return_path(
    broker_and_services,
):
    transaction = await prepare(broker_and_services[1][0], keeps_sender=True)
    assert (str(transaction.reverse_path), transaction.content[:15]) == (MAIL["envelope"], b"X-Mtaq-Feedback")
    route = Route("relay.example.org", (), 25, is_smarthost=True)
    assert (is_sender_fixed(route, None), is_sender_fixed(replace(route, provider="ses"), None)) == (False, True)
    for host in ("smtp.gmail.com", "smtp-relay.gmail.com", "email-smtp.eu-west-1.amazonaws.com"):
        assert is_sender_fixed(replace(route, site=host), None)


async def test_rewrite_rule_can_disable_bounce_tracking_and_change_unsubscribe_list(broker_and_services):
    service, changes = broker_and_services[1][0], {"feedback": False, "list": "new"}
    rule = RewriteRule(created_at=utc_now(), position=1, kind="exact", recipient=SENT.address, properties=changes)
    transaction = await prepare(service, rewrite_rules=[rule], list="old")
    link_token = transaction.content.partition(b">")[0].rpartition(b"/")[2].decode()
    assert service.tokens.decrypt("link", link_token)[1] == "new"
    assert str(transaction.reverse_path) == MAIL["envelope"]


async def test_envelope_from_a_rewrite_rule_is_kept(broker_and_services):
    rule = RewriteRule(
        created_at=utc_now(), position=1, kind="exact", recipient=SENT.address, new_envelope="verp@example.org"
    )
    transaction = await prepare(broker_and_services[1][0], rewrite_rules=[rule])
    assert (transaction.reverse_path.domain, transaction.content[:15]) == ("example.org", b"X-Mtaq-Feedback")


def build_dsn(status, diagnostic, final_recipient=SENT.address):
    entry = {"final-recipient": final_recipient, "action": "failed", "status": status, "diagnostic-code": diagnostic}
    return Report("dsn", {"recipients": [entry | {"original-recipient": SENT.address}]})


@pytest.mark.parametrize("template", ["<{}>: no such user", "{} does not exist", "<{}>: domain not found"])
def test_rejection_of_bounce_tracking_return_path_is_not_blamed_on_the_recipient(template):
    text = template.format(f"bounces+{Tokens(b'secret').create('c.1', SENT.address)}@feedback.example.org")
    result = AttemptResult(state="rcptto", result="error", code=550, description=text)
    assert failure_category(result, MAIL["envelope"], SENT.address) == "policy"
    assert classify_report(build_dsn("5.0.0", f"smtp; 550 {text}")).category == "policy"


@pytest.mark.parametrize(
    ("status", "reply", "category"),
    [
        ("5.4.300", "550 5.4.300 Message expired -> 450 4.1.1 Recipient address rejected: unverified address", "other"),
        ("5.4.7", "550 5.4.7 delivery time expired; last error: 450 user unknown", "other"),
        ("4.4.7", "550 5.0.0 gave up: mailbox unavailable", "other"),
        ("5.4.1", "550 5.4.1 Recipient address rejected: Access denied", "bad-mailbox"),
    ],
)
def test_expired_temporary_error_is_not_a_bad_mailbox(status, reply, category):
    assert classify_report(build_dsn(status, f"smtp;{reply}")).category == category


@pytest.mark.parametrize(("is_trusted", "category"), [(True, "bad-mailbox"), (False, "other")])
async def test_late_bounce_is_categorized_as_bad_mailbox_only_for_mail_from_trusted_clients(
    broker_and_services, is_trusted, category
):
    """Otherwise a bounce of forwarded mail could make a consumer script suppress the recipient."""
    broker, (service, _) = broker_and_services
    token, results = service.tokens.create(SENT.copy_id, SENT.address), []
    await service.record(token, replace(SENT, is_trusted=is_trusted))
    incoming = IncomingFeedback(service, "bounces@example.org")
    await incoming.handle(b"", build_dsn("5.1.1", "smtp; 550 no such user"), Address(f"bounces+{token}", "example.org"))
    await broker.scan("results", lambda message: results.extend(orjson.loads(message.body)["results"]))
    assert [result["category"] for result in results] == [category]


def test_bounce_for_an_alias_target_does_not_mark_the_alias_as_bad_mailbox():
    target, own = (
        build_dsn("5.1.1", "smtp; 550 no such user", name) for name in ("bob@example.net", "Ann@example.com")
    )
    both = Report("dsn", {"recipients": target.properties["recipients"] + own.properties["recipients"]})
    categories = [classify_report(report, SENT.address).category for report in (target, own, both)]
    assert categories == ["other", "bad-mailbox", "other"]


async def return_mail(broker, service, messages):
    """Send (content, report) pairs to a copy's return path; return its token and the content that its sender gets."""
    token, passed_on = service.tokens.create(SENT.copy_id, SENT.address), []
    await service.record(token, replace(SENT, envelope="ada@example.org", dsn_queue="undeclared", notify=["FAILURE"]))
    incoming = IncomingFeedback(service, "bounces@example.org")
    for content, report in messages:
        await incoming.handle(content.format(token=token).encode(), report, Address(f"bounces+{token}", "example.org"))
    await broker.scan("undeclared", lambda message: passed_on.append(orjson.loads(message.body)["mime"]))
    return token, passed_on


async def test_sender_gets_each_distinct_bounce_once_up_to_a_limit(broker_and_services, monkeypatch):
    monkeypatch.setattr("mtaq.feedback.service.MAX_PASSED_ON", 3)
    broker, (service, _) = broker_and_services
    messages = [
        (f"Received: {number}\r\n\r\n{name}", build_dsn("5.1.1", "smtp; 550 no", f"{name}@example.net"))
        for number, name in enumerate("aabcd")
    ]
    assert [content[-1] for content in (await return_mail(broker, service, messages))[1]] == ["a", "b", "c"]
    assert (await broker.scan("results", lambda message: None)).seen == 1


async def test_dkim_signed_reply_to_bounce_address_is_forwarded_with_token_masked_and_from_rewritten(
    broker_and_services,
):
    """With its original From header, the modified reply would fail DMARC."""
    broker, (service, _) = broker_and_services
    reply = "DKIM-Signature: v=1\r\nFrom: Ann\r\n <ann@example.com>\r\nTo: bounces+{token}@example.org\r\n\r\nFrom: X"
    token, [content] = await return_mail(broker, service, [(reply, None)])
    mail = email.message_from_string(content)
    assert token not in content
    assert (mail.get_all("From"), mail.get_payload()) == (["MAILER-DAEMON@example.org"], "From: X")
    assert "ann@example.com" in mail["Reply-To"]


@pytest.mark.parametrize(
    ("encode", "decode"), [(base64.encodebytes, base64.decodebytes), (quopri.encodestring, quopri.decodestring)]
)
def test_bounce_tracking_token_is_masked_at_any_position_in_encoded_text(encode, decode):
    token = Tokens(b"secret").create("c.1", SENT.address)
    for text in (token, token.upper()):
        for padding in range(76):
            original = f"{'-' * padding}+{text}@example.org".encode()
            masked = decode(mask_token(encode(original), token))
            assert (len(masked), masked.count(b"x" * 33), masked[-12:]) == (len(original), 1, b"@example.org")


async def read_message(service, incoming, local_parts, stored=None):
    message = SimpleNamespace(content=b"Subject: x\r\n\r\n", envelope="", stored=stored, transaction_id="t")
    recipients = [SimpleNamespace(address=Address(local_part, "example.org")) for local_part in local_parts]
    reader = ReportReader(events=service.events, broker_max_bytes=None, feedback=incoming)
    return await reader.read(message, recipients, None)


async def test_bounce_is_deferred_if_the_store_cannot_return_its_body(broker_and_services):
    def fail(header):
        raise StoreUnavailable("down")

    service = broker_and_services[1][0]
    incoming = IncomingFeedback(service, "bounces@example.org")
    with pytest.raises(MessageRejected) as rejection:
        await read_message(service, incoming, ["bounces"], SimpleNamespace(size_bytes=1, read=fail))
    assert rejection.value.reply.code // 100 == 4


async def test_bounce_address_repeated_in_one_transaction_is_handled_once(broker_and_services):
    class CountingFeedback(IncomingFeedback):
        calls = 0

        async def handle(self, *args):
            self.calls += 1

    service = broker_and_services[1][0]
    incoming = CountingFeedback(service, "bounces@example.org")
    await read_message(service, incoming, ["bounces", "Bounces", "bounces+token"] * 30)
    assert incoming.calls == 2


async def test_mail_keeps_its_envelope_sender_while_bounce_tracking_database_is_unavailable(
    broker_and_services, tmp_path
):
    (tmp_path / "mtaq.feedback.db").write_text("not a database" * 100)
    transaction = await prepare(broker_and_services[1][0], list="news")
    assert (str(transaction.reverse_path), transaction.content[:17]) == (MAIL["envelope"], b"List-Unsubscribe:")


async def test_hung_bounce_tracking_database_delays_mail_only_once(broker_and_services, tmp_path, monkeypatch):
    service = broker_and_services[1][0]
    with contextlib.closing(sqlite3.connect(tmp_path / "mtaq.feedback.db")) as blocker:
        blocker.execute("BEGIN EXCLUSIVE")
        with monkeypatch.context() as patch:
            patch.setattr("mtaq.feedback.service.RECORD_TIMEOUT_S", 0.005)
            first = await prepare(service)
        second = asyncio.create_task(prepare(service))
        await asyncio.sleep(0)
        assert [str(first.reverse_path), str(second.result().reverse_path)] == [MAIL["envelope"]] * 2
    async with asyncio.timeout(MAX_WAIT_S):
        while str((await prepare(service)).reverse_path) == MAIL["envelope"]:
            await asyncio.sleep(0.05)


async def test_suppression_is_retried_in_the_background(broker_and_services, monkeypatch):
    service, errors = broker_and_services[1][0], [StateUnavailable("down")]
    suppress = service.suppress

    async def fail_once(*arguments):
        if errors:
            raise errors.pop()
        return await suppress(*arguments)

    monkeypatch.setattr("mtaq.feedback.service.SUPPRESS_RETRY_S", 0)
    monkeypatch.setattr(service, "suppress", fail_once)
    service.settings = replace(service.settings, feedback=replace(service.settings.feedback, feedback_suppress=True))
    bounce = Feedback("bounce", "no such user", category="bad-mailbox")
    service.suppress_in_background(replace(SENT, envelope="ada@example.org"), bounce, is_from_mx=True)
    await service.close()
    with contextlib.closing(sqlite3.connect(service.settings.database_address.removeprefix("sqlite://"))) as database:
        assert SENT.address in "".join(database.iterdump())


def test_only_small_custom_properties_are_encrypted_for_feedback_and_other_hosts_can_decrypt_them(tmp_path):
    first, second = (PropertySealer(f"sqlite://{tmp_path}/mtaq.db") for _ in range(2))
    assert (first.seal(MAIL), first.seal({"order": "x" * 3000}), list(tmp_path.iterdir())) == (None, None, [])
    sealed = first.seal(MAIL | {"order": 1187, "smarthost": {"password": "hunter2"}})
    assert (second.unseal(sealed), second.unseal(sealed[1:])) == ({"order": 1187}, {})
    assert PropertySealer(f"sqlite://{tmp_path}/mtaq.db/unusable").seal({"order": 1187}) is None


async def test_longest_list_unsubscribe_link_fits_in_a_header_line_and_replaces_the_old_one(broker_and_services):
    recipient = f"{'a' * 64}@{'.'.join(['b' * 61] * 3)}.com"
    mime = "List-Unsubscribe: <https://old.example>,\r\n <mailto:bye@example.org>\r\n\r\nx"
    properties = {"list": "ä" * 50, "message-id": "m" * 98, "copy-id": "c" * 64, "recipient": recipient, "mime": mime}
    content = (await prepare(broker_and_services[1][0], **properties)).content
    assert max(map(len, content.splitlines())) <= 998
    assert (b"old.example" in content, b"<mailto:bye@example.org>" in content) == (False, True)


@pytest.mark.parametrize("name", ["", 17, True, ["a"], {"id": 1}, "a\r\nBcc: x", "a" * 101])
async def test_mail_with_an_invalid_mailing_list_name_is_sent_without_a_link(broker_and_services, name):
    assert b"List-Unsubscribe" not in (await prepare(broker_and_services[1][0], list=name)).content


@pytest.mark.parametrize("name", ["", "a\r\nBcc: x", "a" * 101])
async def test_api_rejects_an_invalid_mailing_list_name_but_not_a_custom_property(broker_and_services, name):
    settings, body = broker_and_services[1][0].settings, orjson.dumps(MAIL | {"list": name})
    with pytest.raises(BadMessage, match="list"):
        prepare_injection(body, settings)
    prepare_injection(orjson.dumps(MAIL | {"list": 17}), settings)
    prepare_injection(body, replace(settings, feedback=replace(settings.feedback, unsubscribe_url=None)))


@pytest.mark.parametrize(("text", "expected"), [("Bye: {$unsubscribe_url}", b"Bye: LINK"), ("{$price}", b"{$price}")])
def test_message_without_template_data_is_rendered_only_if_it_uses_unsubscribe_link(text, expected):
    message = add_link_variable(decode_outbox(orjson.dumps(MAIL | {"mime": {"text": text}})), "LINK")
    assert expected in render_message(message, now=utc_now()).content


async def test_bounce_result_is_published_once_despite_broker_outage_and_concurrent_handlers(broker_and_services):
    broker, services = broker_and_services

    class DownBroker:
        async def publish(self, *args, **kwargs):
            raise BrokerUnavailable("down")

    feedback, cut_off = (
        Feedback("bounce", "no"),
        FeedbackService(services[0].settings, DownBroker(), services[0].events, utc_now),
    )
    with pytest.raises(BrokerUnavailable):
        await cut_off.handle("token", SENT, feedback)
    await cut_off.close()
    outcomes = await asyncio.gather(*(service.handle("token", SENT, feedback) for service in services * 2))
    assert (sum(outcomes), (await broker.scan("results", lambda message: None)).seen) == (1, 1)


async def test_feedback_queue_replaces_all_result_queues(broker_and_services):
    broker, (service, _) = broker_and_services
    queues = replace(service.settings.queues, rabbitmq_failure="failure", rabbitmq_feedback="feedback")
    service.settings = replace(service.settings, queues=queues)
    await broker.declare(required_queues(service.settings))
    assert (await broker.scan("feedback", lambda message: None)).seen == 0
    for token, mail in (("a", SENT), ("b", replace(SENT, queues={"results": "results"}))):
        for type in ("bounce", "complaint", "unsubscribe"):
            await service.handle(token, mail, Feedback(type, ""))
    counts = [(await broker.scan(queue, lambda message: None)).seen for queue in ("feedback", "results", "failure")]
    assert counts == [6, 0, 0]


async def test_address_that_looks_like_a_wildcard_is_not_suppressed(broker_and_services):
    service = broker_and_services[1][0]
    mail = replace(SENT, address="*@example.com")
    assert not await service.suppress(mail, Feedback("complaint", ""), Suppression(pattern=mail.address))


async def test_bounce_tracking_record_expires_and_is_pruned(broker_and_services):
    service = broker_and_services[1][0]
    await service.record("token", SENT)
    await service.prune()
    assert await service.find("token") == SENT
    service.clock = lambda: utc_now().replace(year=utc_now().year + 4)
    await service.prune()
    service.clock = utc_now
    assert await service.find("token") is None


def test_oneclick_flag_needs_an_https_url():
    def render(url):
        mime = {"text": "x", "unsubscribe": url, "oneclick": True}
        return render_message(decode_outbox(orjson.dumps(MAIL | {"mime": mime})), now=utc_now()).content

    assert b"List-Unsubscribe-Post: List-Unsubscribe=One-Click\r\n" in render("https://example.org/bye")
    with pytest.raises(BadMessage, match="oneclick"):
        render("bye@example.org")


@pytest.mark.parametrize(
    "option", [f"feedback-address={'b' * 28}@example.org", "unsubscribe-url=http://example.org", "unsubscribe-port=25"]
)
def test_invalid_feedback_setting_is_a_config_error(option):
    with pytest.raises(ConfigErrors, match=option.partition("=")[0]):
        load(path=None, environ={}, overrides=["--smtp-port=25", f"--{option}"])
