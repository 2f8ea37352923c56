"""Delivery status notifications (RFC 3461 and RFC 3464): relaying DSN parameters, and sending each DSN once."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from mtaq.model.identity import MAX_SERVER_ID_LENGTH
from mtaq.model.times import format_time
from mtaq.protocols.reports import parse_report
from mtaq.rules.types.force_error import ForcedError
from tests.support.delivery import NAMES, START, DeliveryHarness, Stored, options, outbox_json, set_rules
from tests.support.fake_mx import OK, FakeMx, Script

pytestmark = pytest.mark.compiled

DSN = {"EHLO": OK["EHLO"].replace(b"250-PIPELINING", b"250-DSN\r\n250-PIPELINING")}
NO_USER = {"RCPT": b"550 5.1.1 no such user\r\n"}
LATER = {"RCPT": b"450 4.2.0 mailbox busy\r\n"}
ALL = "SUCCESS,FAILURE,DELAY"


@asynccontextmanager
async def relay(
    *scripts: Script, dsn: str | None = "dsn", **changes: Any
) -> AsyncIterator[tuple[DeliveryHarness, FakeMx]]:
    """A delivery service that publishes DSNs to the queue *dsn*, and one MX for ``example.com``."""
    names = replace(NAMES, dsn=dsn, server_id="relay1")
    async with (
        FakeMx(*scripts) as mx,
        DeliveryHarness(options=options(delivery_port=mx.port, **changes), names=names) as harness,
    ):
        harness.resolver.add("example.com", (10, "mx.example.com", mx.ip))
        yield harness, mx


def only_dsn(harness: DeliveryHarness, queue: str = "dsn") -> tuple[Stored, dict[str, Any]]:
    """Return the only DSN in *queue*, and the per-recipient fields of its report."""
    [stored] = harness.queues.stored[queue]
    report = parse_report(stored.json["mime"].encode(), envelope="")
    assert report is not None
    [recipient] = report.to_json()["recipients"]
    return stored, recipient


# DSN parameters sent to the remote server.


async def test_dsn_parameters_are_relayed_to_server_that_advertises_dsn():
    """RET and ENVID on MAIL, NOTIFY and ORCPT on RCPT, in xtext (RFC 3461 §4, §5.2.1)."""
    requested = {"notify": "success,Failure", "ret": "full", "orcpt": "rfc822;Bob+Box=1@example.com", "envid": "a b+c"}
    async with relay(Script(replies=DSN)) as (harness, mx):
        await harness.deliver(outbox_json(dsn=requested))
        assert mx.mail[0].commands == (
            "MAIL FROM:<ada@example.org> SIZE=22 RET=FULL ENVID=a+20b+2Bc",
            "RCPT TO:<bob@example.com> NOTIFY=SUCCESS,FAILURE ORCPT=rfc822;Bob+2BBox+3D1@example.com",
        )
        assert harness.result("success")["dsn"] is True


async def test_non_ascii_orcpt_is_relayed_in_escaped_ascii_form():
    """RFC 6533 §3: this form does not need SMTPUTF8."""
    async with relay(Script(replies=DSN)) as (harness, mx):
        await harness.deliver(outbox_json(dsn={"orcpt": "utf-8;jörg+x@bücher.example"}))
        assert mx.mail[0].commands[1].endswith(r" ORCPT=utf-8;j\x{F6}rg\x{2B}x@b\x{FC}cher.example")


async def test_dsn_parameters_are_omitted_for_server_without_dsn_extension():
    async with relay() as (harness, mx):
        await harness.deliver(outbox_json(dsn={"notify": ALL, "ret": "FULL", "envid": "x", "orcpt": "rfc822;a@b"}))
        assert mx.mail[0].commands == ("MAIL FROM:<ada@example.org> SIZE=22", "RCPT TO:<bob@example.com>")


async def test_configured_dsn_defaults_are_not_sent_as_smtp_parameters():
    async with relay(Script(replies=DSN), dsn_notify=("FAILURE", "DELAY"), dsn_ret="FULL") as (harness, mx):
        await harness.deliver(outbox_json())
        assert mx.mail[0].commands == ("MAIL FROM:<ada@example.org> SIZE=22", "RCPT TO:<bob@example.com>")


# Failures.


async def test_permanent_failure_sends_bounce_to_envelope_sender():
    async with relay(Script(replies=NO_USER)) as (harness, _):
        dsn = {"envid": "QQ314159", "orcpt": "rfc822;robert@example.com"}
        assert await harness.deliver(outbox_json(dsn=dsn, received="2026-01-02 03:00:00")) == "ack"
        stored, recipient = only_dsn(harness)
        bounce = stored.json
        assert (bounce["envelope"], bounce["recipient"], bounce["dsn"]) == ("", "ada@example.org", {"notify": "NEVER"})
        assert bounce["message-id"] == stored.queue_message.correlation_id != "test.1"
        assert bounce["message-id"].startswith("relay1.")
        assert stored.queue_message.type == "mtaq.dsn.v1"
        assert recipient["action"] == "failed"
        assert recipient["status"] == "5.1.1"
        assert recipient["final-recipient"] == "bob@example.com"
        assert "no such user" in recipient["diagnostic-code"]
        mime = bounce["mime"]
        assert "From: Mail Delivery System <MAILER-DAEMON@out.test>\r\n" in mime
        assert "Original-Envelope-Id: QQ314159\r\n" in mime
        assert "Original-Recipient: rfc822; robert@example.com\r\n" in mime
        assert "Remote-MTA: dns; mx.example.com\r\n" in mime
        assert "Arrival-Date: Fri, 02 Jan 2026 03:00:00 +0000\r\n" in mime
        assert "Subject: hi\r\n" in mime
        assert "hello" not in mime
        assert harness.result("failure")["notice"] == "failure"
        assert harness.history == ["record", "publish dsn", "publish failure", "publish results", "settle", "ack"]
        [line] = harness.lines.of("message.returned")
        assert (line["notice"], line["reverse_path"], line["queue"]) == ("failure", "ada@example.org", "dsn")


@pytest.mark.parametrize(
    ("requested", "configured", "returned"), [("FULL", "HDRS", True), ("HDRS", "FULL", False), (None, "FULL", True)]
)
async def test_ret_parameter_or_default_decides_whether_bounce_includes_body(
    requested: str | None, configured: Any, returned: bool
):
    async with relay(Script(replies=NO_USER), dsn_ret=configured) as (harness, _):
        await harness.deliver(outbox_json(dsn={"ret": requested}))
        assert ("hello" in only_dsn(harness)[0].json["mime"]) is returned


@pytest.mark.parametrize(
    ("message", "configured"),
    [
        ({"envelope": ""}, ("FAILURE",)),
        ({"dsn": {"notify": "NEVER"}}, ("FAILURE",)),
        ({"dsn": {"notify": "SUCCESS,DELAY"}}, ("FAILURE",)),
        ({}, ("NEVER",)),
        ({}, ("DELAY",)),
        ({"queues": {"dsn": None}}, ("FAILURE",)),
        ({"envelope": "not an address"}, ("FAILURE",)),
    ],
)
async def test_no_bounce_for_null_or_invalid_sender_or_when_not_requested(message: dict[str, Any], configured: Any):
    async with relay(Script(replies=NO_USER), dsn_notify=configured) as (harness, _):
        assert await harness.deliver(outbox_json(**message)) == "ack"
        assert harness.queues.stored["dsn"] == []
        assert "notice" not in harness.result("failure")


async def test_bounce_is_generated_only_if_configuration_or_message_names_a_dsn_queue():
    async with relay(Script(replies=NO_USER), dsn=None) as (harness, _):
        await harness.deliver(outbox_json())
        assert harness.queues.stored["dsn"] == []
        await harness.deliver(outbox_json(queues={"dsn": "outbox"}))
        only_dsn(harness, "outbox")


async def test_undeliverable_bounce_does_not_generate_another_bounce():
    async with relay(Script(replies=NO_USER), dsn="outbox") as (harness, _):
        harness.resolver.mx["example.org"] = harness.resolver.mx["example.com"]
        await harness.deliver(outbox_json())
        [stored] = harness.queues.stored.pop("outbox")
        assert await harness.deliver(stored.queue_message.body, headers=stored.queue_message.headers) == "ack"
        assert harness.queues.stored["outbox"] == []
        assert len(harness.queues.stored["failure"]) == 2


async def test_expired_message_bounces_with_last_server_reply():
    async with relay(Script(replies=LATER)) as (harness, _):
        await harness.deliver(outbox_json(maxdelivertime="2026-01-02 03:04:30"))
        stored, recipient = only_dsn(harness)
        assert (recipient["action"], recipient["status"]) == ("failed", "5.4.7")
        assert "mailbox busy" in recipient["diagnostic-code"]
        assert "could not be delivered by 2026-01-02 03:04 UTC" in " ".join(stored.json["mime"].split())


async def test_message_expired_before_attempt_bounces_with_previous_error():
    async with relay() as (harness, mx):
        earlier_results = [{"attempt": 1, "description": "mailbox busy", "result": "error"}]
        await harness.deliver(outbox_json(maxdelivertime="2026-01-02 03:04:00", results=earlier_results))
        stored, recipient = only_dsn(harness)
        assert (recipient["status"], recipient.get("diagnostic-code")) == ("5.4.7", None)
        assert "mailbox busy" in " ".join(stored.json["mime"].split())
        assert mx.dialogs == []


async def test_bounce_for_local_failure_explains_reason_without_diagnostic_code():
    async with relay() as (harness, _):
        error = ForcedError(created_at=START, pattern="forced.example", code=550, status="5.2.1", text="closed by hand")
        set_rules(harness.control, "forced_errors", error)
        for recipient, expected in [
            ("bob@gone.example", "does not exist"),
            ("no address", "recipient:"),
            ("bob@forced.example", "closed by hand"),
        ]:
            harness.queues.stored.clear()
            await harness.deliver(outbox_json(recipient))
            stored, report = only_dsn(harness)
            assert expected in " ".join(stored.json["mime"].split())
            assert report["action"] == "failed"
            assert "diagnostic-code" not in report


async def test_bounce_for_advertised_size_limit_has_no_diagnostic_code():
    """The server never rejected the message, so there is no reply to quote."""
    async with relay(Script(replies={"EHLO": b"250-mx\r\n250 SIZE 20\r\n"})) as (harness, _):
        await harness.deliver(outbox_json())
        stored, report = only_dsn(harness)
        assert report["status"] == "5.3.4"
        assert "Diagnostic-Code" not in stored.json["mime"]


async def test_dsn_from_sets_from_header_of_bounce():
    async with relay(Script(replies=NO_USER), dsn_from="postmaster@example.net") as (harness, _):
        await harness.deliver(outbox_json())
        assert "<postmaster@example.net>" in only_dsn(harness)[0].json["mime"]


async def test_bounce_to_non_ascii_sender_uses_smtputf8():
    async with relay(Script(replies=NO_USER)) as (harness, _):
        await harness.deliver(outbox_json(envelope="jörg@example.org", smtputf8=True))
        [stored] = harness.queues.stored["dsn"]
        assert (stored.json["recipient"], stored.json["smtputf8"]) == ("jörg@example.org", True)


async def test_bounce_over_broker_size_limit_omits_original_body():
    async with relay(Script(replies=NO_USER)) as (harness, _):
        harness.queues.max_bytes = 6000
        await harness.deliver(outbox_json(dsn={"ret": "FULL"}, mime="Subject: big\r\n\r\n" + "x" * 5000))
        assert "xxx" not in only_dsn(harness)[0].json["mime"]
        assert harness.queues.stored["dead"] == []


async def test_bounce_is_dead_lettered_if_dsn_queue_is_missing():
    async with relay(Script(replies=NO_USER)) as (harness, _):
        harness.queues.missing = {"dsn"}
        assert await harness.deliver(outbox_json()) == "ack"
        [dead] = harness.queues.stored["dead"]
        assert dead.json["recipient"] == "ada@example.org"
        assert "rejected the" in str(dead.queue_message.headers["reason"])
        assert len(harness.queues.stored["failure"]) == 1


# Delays.


async def test_delay_dsn_is_sent_once_after_configured_time():
    async with relay(Script(replies=LATER), dsn_delay_after=900) as (harness, _):
        message: Any = outbox_json(dsn={"notify": "DELAY"})
        dsn_counts = []
        for _ in range(4):
            await harness.deliver(message)
            [retry] = harness.queues.stored.pop("outbox")
            message = retry.json
            dsn_counts.append(len(harness.queues.stored["dsn"]))
            harness.clock.forward(1800)
        assert dsn_counts == [0, 1, 1, 1]
        stored, recipient = only_dsn(harness)
        assert (recipient["action"], recipient["status"]) == ("delayed", "4.2.0")
        until = START + timedelta(seconds=432_000)
        assert f"Will-Retry-Until: {until:%a, %d %b %Y %H:%M:%S} +0000\r\n" in stored.json["mime"]
        assert [item.get("notice") for item in message["results"]] == [None, "delay", None, None]


@pytest.mark.parametrize("notify", [None, "FAILURE", "SUCCESS", "NEVER"])
async def test_no_delay_dsn_unless_sender_requested_it(notify: str | None):
    async with relay(Script(replies=LATER), dsn_delay_after=1) as (harness, _):
        await harness.deliver(outbox_json(dsn={"notify": notify}, seen=format_time(START - timedelta(hours=3))))
        assert harness.queues.stored["dsn"] == []
        assert len(harness.queues.stored["outbox"]) == 1


# Successes.


async def test_relayed_dsn_is_sent_when_remote_server_lacks_dsn_extension():
    """RFC 3461 §5.2.2."""
    async with relay() as (harness, _):
        await harness.deliver(outbox_json(dsn={"notify": "SUCCESS", "ret": "FULL"}))
        stored, recipient = only_dsn(harness)
        assert (recipient["action"], recipient["status"]) == ("relayed", "2.0.0")
        assert "hello" not in stored.json["mime"]
        assert harness.result("success")["notice"] == "success"


async def test_success_dsn_is_left_to_dsn_capable_server_but_failure_still_bounces():
    async with relay(Script(replies=DSN)) as (harness, _):
        await harness.deliver(outbox_json(dsn={"notify": "SUCCESS"}))
        assert harness.queues.stored["dsn"] == []
    async with relay(Script(replies={**DSN, **NO_USER})) as (harness, _):
        await harness.deliver(outbox_json(dsn={"notify": "SUCCESS,FAILURE"}))
        assert only_dsn(harness)[1]["action"] == "failed"


# Duplicates and edge cases.


@pytest.mark.parametrize("script", [Script(), Script(replies=NO_USER), Script(replies=LATER)])
async def test_dsn_regenerated_after_crash_is_identical_to_the_first(script: Script):
    """This lets delivery and consumers detect the duplicate."""
    async with relay(script, dsn_delay_after=1) as (harness, _):
        message = outbox_json(dsn={"notify": ALL}, seen=format_time(START - timedelta(hours=1)))
        await harness.deliver(message, publish_id="m1")
        [first] = harness.queues.stored["dsn"]
        for entry in harness.journal.entries.values():
            entry.settled = False
        harness.clock.forward(7)
        await harness.deliver(message, publish_id="m1", redelivered=True)
        [_, second] = harness.queues.stored["dsn"]
        assert (first.queue_message.publish_id is not None, second.queue_message) == (True, first.queue_message)


async def test_duplicate_bounce_in_outbox_is_sent_only_once():
    async with relay(Script(replies=NO_USER), Script(), dsn="outbox", delivery_idle=0) as (harness, mx):
        harness.resolver.mx["example.org"] = harness.resolver.mx["example.com"]
        await harness.deliver(outbox_json())
        [stored] = harness.queues.stored.pop("outbox")
        await mx.wait_for(lambda: mx.open == 0)
        for _ in range(2):
            queue_message = stored.queue_message
            assert (
                await harness.deliver(
                    queue_message.body, publish_id=queue_message.publish_id, headers=queue_message.headers
                )
                == "ack"
            )
        [mail] = [mail for mail in mx.mail if mail.content]
        assert b"multipart/report" in mail.content
        assert mail.commands[0].startswith("MAIL FROM:<> ")


async def test_ack_waits_for_bounce_publish_when_no_result_queues_are_set():
    names = replace(NAMES, results=None, success=None, failure=None, retry=None, dsn="dsn")
    async with (
        FakeMx(Script(replies=NO_USER)) as mx,
        DeliveryHarness(options=options(delivery_port=mx.port), names=names) as harness,
    ):
        harness.resolver.add("example.com", (10, "mx.example.com", mx.ip))
        await harness.deliver(outbox_json())
        assert harness.history == ["record", "publish dsn", "settle", "ack"]


@pytest.mark.parametrize(
    "dsn",
    [
        {"notify": "SOMETIMES"},
        {"notify": "NEVER,DELAY"},
        {"ret": "HALF"},
        {"orcpt": "rfc822;bob@example.com\r\nX: y"},
        {"envid": "a\nb"},
        {"envid": "x" * 101},
    ],
)
async def test_message_with_invalid_dsn_property_is_dead_lettered(dsn: dict[str, Any]):
    async with relay() as (harness, mx):
        await harness.deliver(outbox_json(dsn=dsn))
        [dead] = harness.queues.stored["dead"]
        assert str(dead.queue_message.headers["reason"]).startswith("dsn.")
        assert mx.dialogs == []


async def test_bounce_message_id_is_at_most_64_characters():
    async with relay(Script(replies=NO_USER)) as (harness, _):
        assert len(harness.names.server_id) <= MAX_SERVER_ID_LENGTH
        await harness.deliver(outbox_json())
        assert len(only_dsn(harness)[0].json["message-id"]) <= 64


@pytest.mark.plain
async def test_exception_while_building_bounce_is_logged_and_result_still_published(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("mtaq.deliver.results.build_dsn", lambda *_, **__: 1 / 0)
    async with relay(Script(replies=NO_USER)) as (harness, _):
        assert await harness.deliver(outbox_json()) == "ack"
        assert (len(harness.queues.stored["failure"]), harness.queues.stored["dsn"]) == (1, [])
        assert len(harness.lines.of("bug")) == 1


@pytest.mark.parametrize("is_trusted", [False, True])
@pytest.mark.parametrize("is_rejected_by_script", [False, True])
async def test_bounce_returns_content_unless_a_script_rejected_it(is_rejected_by_script, is_trusted):
    mail = outbox_json(mime="Subject: x\r\n\r\nSecret\r\n", dsn={"ret": "FULL"}, connection={"trusted": is_trusted})
    async with relay(Script(replies=NO_USER)) as (harness, _):
        await harness.deliver(mail | ({"mtaq:decision": {"action": "reject"}} if is_rejected_by_script else {}))
        assert ("Secret" in only_dsn(harness)[0].json["mime"]) is not is_rejected_by_script
