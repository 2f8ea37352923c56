"""Delivery to real SMTP servers on loopback that misbehave on request. Queues, journal and DNS are in memory."""

from __future__ import annotations

import asyncio
import socket
import ssl
import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trustme

from mtaq.config import DeliveryTimeouts
from mtaq.deliver.names import DeliveryNames
from mtaq.net.tls import client_context
from tests.support.delivery import NAMES, DeliveryHarness, network_context, options, outbox_json
from tests.support.fake_mx import OK, FakeMx, Script
from tests.support.waiting import MAX_WAIT_S

pytestmark = pytest.mark.compiled

#: Maps each stage of the SMTP dialog to the name of its timeout.
PHASES = {"banner": "banner", "EHLO": "ehlo", "MAIL": "mail", "RCPT": "rcpt", "DATA": "data", "content": "dot"}


def short_timeout(phase: str) -> DeliveryTimeouts:
    """Shorten only one timeout, so that a busy machine cannot trip the others."""
    return options().delivery_timeouts._replace(**{phase: 1.0})


class ThreadedMx:
    """An MX host in its own thread, so that it can reply while the event loop is blocked."""

    def __enter__(self) -> ThreadedMx:
        self.dot_received, self.may_reply = threading.Event(), threading.Event()
        self._socket = socket.create_server(("127.0.0.1", 0))
        self.port = self._socket.getsockname()[1]
        threading.Thread(target=self._serve, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    def _serve(self) -> None:
        peer, _ = self._socket.accept()
        with peer, peer.makefile("rb") as lines:
            peer.sendall(b"220 mx\r\n")
            in_content = False
            for line in lines:
                if in_content and line != b".\r\n":
                    continue
                if in_content:
                    self.dot_received.set()
                    self.may_reply.wait(MAX_WAIT_S)
                in_content = line == b"DATA\r\n"
                peer.sendall(b"354 go\r\n" if in_content else b"250 ok\r\n")


@asynccontextmanager
async def relay(*scripts: Script, **changes) -> AsyncIterator[tuple[DeliveryHarness, FakeMx]]:
    """A delivery service, and one MX for ``example.com`` with these scripts."""
    network = changes.pop("network", None)
    async with FakeMx(*scripts) as mx:
        extra = {"network": network} if network is not None else {}
        async with DeliveryHarness(options=options(delivery_port=mx.port, **changes), **extra) as harness:
            harness.resolver.add("example.com", (10, "mx.example.com", mx.ip))
            yield harness, mx


async def deliver_once(script: Script, queue: str = "retry", **changes):
    """Deliver one message to a server that follows *script*, and return its result from *queue*."""
    async with relay(script, **changes) as (harness, _):
        assert await harness.deliver(outbox_json()) == "ack"
        return harness.result(queue)


# Successful delivery.


async def test_delivery_sends_exact_content_and_publishes_complete_result():
    async with relay() as (harness, mx):
        content = "Subject: hi\r\n\r\n.dot\r\n..\r\nGrüße\r\n"
        assert await harness.deliver(outbox_json(mime=content, tags=["a"], whatever={"kept": 1})) == "ack"
        [mail] = mx.mail
        assert mail.content == content.encode()
        assert mail.commands == (
            "MAIL FROM:<ada@example.org> SIZE=34 BODY=8BITMIME",
            "RCPT TO:<bob@example.com>",
        )
        assert mx.dialogs[0] == ["EHLO out.test", *mail.commands, "DATA"]
        [success], [final] = harness.queues.stored["success"], harness.queues.stored["results"]
        assert success.json == final.json
        assert success.json["tags"] == ["a"]
        assert success.json["whatever"] == {"kept": 1}
        assert "mime" not in success.json
        assert success.json["extracted"]["subject"] == "hi"
        [result] = success.json["results"]
        assert result == {
            "recipient": "bob@example.com",
            "attempt": 1,
            "time": "2026-01-02 03:04:05",
            "state": "message",
            "result": "accepted",
            "mta": "mx.test",
            "from": "127.0.0.1",
            "to": "127.0.0.1",
            "code": 250,
            "status": "2.0.0",
            "description": "queued as 42",
            "tls-policy": "opportunistic",
            "messages": 1,
            "sent": result["sent"],
            "duration": result["duration"],
            "dsn": False,
        }
        assert result["sent"]["data"] == len(content.encode()) + 2 + 3  # two dots doubled, and the final dot
        assert result["sent"]["connection"] > result["sent"]["data"]
        queue_message = success.queue_message
        assert (queue_message.type, queue_message.correlation_id, queue_message.priority) == (
            "mtaq.result.v1",
            "test.1",
            3,
        )
        assert (
            harness.queues.stored["outbox"] == harness.queues.stored["failure"] == harness.queues.stored["retry"] == []
        )


@pytest.mark.parametrize(
    ("mime", "expected"),
    [
        ("a: b\n\nbody\n", b"a: b\r\n\r\nbody\r\n"),
        ("a: b\r\n\r\nno end", b"a: b\r\n\r\nno end\r\n"),
        ("", b""),
        ("a: b\r\n\r\n\n.\n", b"a: b\r\n\r\n\r\n.\r\n"),
    ],
)
async def test_outbound_line_endings_are_normalized_to_crlf(mime, expected):
    """A bare LF from a script must not end the message early."""
    async with relay() as (harness, mx):
        await harness.deliver(outbox_json(mime=mime))
        assert mx.mail[0].content == expected


async def test_binarymime_content_is_sent_unchanged_with_bdat():
    script = Script(replies={"EHLO": b"250-mx\r\n250-CHUNKING\r\n250 BINARYMIME\r\n"})
    async with relay(script) as (harness, mx):
        message = outbox_json(body="binarymime", mime_base64="AC4NCi4KDQoNAA==")
        del message["mime"]
        await harness.deliver(message)
        assert mx.mail[0].content == b"\x00.\r\n.\n\r\n\r\x00"


async def test_header_edits_in_outbox_json_are_applied_to_sent_message():
    async with relay() as (harness, mx):
        await harness.deliver(outbox_json(headers={"prepend": {"X-Checked": "yes"}, "remove": ["subject"]}))
        assert mx.mail[0].content == b"X-Checked: yes\r\n\r\nhello\r\n"


@pytest.mark.parametrize("megabytes", [5])
async def test_multi_megabyte_message_is_delivered_intact(megabytes):
    content = "Subject: big\r\n\r\n" + ("." + "x" * 997 + "\r\n") * 1000 * megabytes
    async with relay() as (harness, mx):
        await harness.deliver(outbox_json(mime=content))
        assert mx.mail[0].content == content.encode()


async def test_without_smtputf8_idn_domain_is_punycoded_and_utf8_local_part_fails():
    plain = Script(replies={"EHLO": b"250 mx\r\n"})
    async with relay(plain) as (harness, mx):
        harness.resolver.add("xn--bcher-kva.example", (1, "mx.example.com", mx.ip))
        await harness.deliver(outbox_json("bob@bücher.example"))
        assert mx.mail[0].commands[1] == "RCPT TO:<bob@xn--bcher-kva.example>"
        await harness.deliver(outbox_json("jörg@bücher.example"))
        failure = harness.result("failure")
        assert (failure["code"], failure["status"], failure["state"]) == (553, "5.6.7", "mailfrom")


# Rejections, disconnects and timeouts.


REJECTIONS = {
    "banner 554": ({"banner": b"554 5.7.1 go away\r\n"}, "retry", ("intro", "error", 554, "5.7.1")),
    "banner 421": ({"banner": b"421 4.3.2 later\r\n"}, "retry", ("intro", "error", 421, "4.3.2")),
    "EHLO 450": ({"EHLO": b"450 4.3.2 later\r\n"}, "retry", ("ehlo", "error", 450, "4.3.2")),
    "MAIL 550": ({"MAIL": b"550 5.1.8 bad sender\r\n"}, "failure", ("mailfrom", "error", 550, "5.1.8")),
    "MAIL 451": ({"MAIL": b"451 4.7.1 later\r\n"}, "retry", ("mailfrom", "error", 451, "4.7.1")),
    "RCPT 550": ({"RCPT": b"550 5.1.1 no such user\r\n"}, "failure", ("rcptto", "error", 550, "5.1.1")),
    "RCPT 450": ({"RCPT": b"450 4.7.1 greylisted\r\n"}, "retry", ("rcptto", "error", 450, "4.7.1")),
    "DATA 451": ({"DATA": b"451 4.3.0 disk\r\n"}, "retry", ("data", "error", 451, "4.3.0")),
    "DATA 554": ({"DATA": b"554 5.5.1 no\r\n"}, "failure", ("data", "error", 554, "5.5.1")),
    "content 552": ({"content": b"552 5.2.2 full\r\n"}, "failure", ("message", "error", 552, "5.2.2")),
    "content 452": ({"content": b"452 4.2.2 full\r\n"}, "retry", ("message", "error", 452, "4.2.2")),
    "garbage": ({"banner": b"SSH-2.0-OpenSSH_9\r\n"}, "retry", ("intro", "invalid", None, "4.5.0")),
    "10,000 lines": ({"EHLO": b"250-x\r\n" * 10_000}, "retry", ("ehlo", "invalid", None, "4.5.0")),
    "endless line": ({"MAIL": b"250 " + b"x" * 100_000}, "retry", ("mailfrom", "invalid", None, "4.5.0")),
    "no 354": ({"DATA": b"250 well\r\n"}, "retry", ("data", "invalid", None, "4.5.0")),
    "no answer": ({"content": b""}, "retry", ("message", "timeout", None, "4.4.2")),
}


@pytest.mark.parametrize("name", REJECTIONS)
async def test_smtp_error_defers_or_fails_and_result_names_the_stage(name):
    """4xx replies, malformed replies and any error before MAIL are transient; other 5xx replies are permanent."""
    replies, queue, expected = REJECTIONS[name]
    changes = {"delivery_timeouts": short_timeout("dot")} if name == "no answer" else {}
    result = await deliver_once(Script(replies=replies), queue, **changes)
    assert (result["state"], result["result"], result.get("code"), result["status"]) == expected


async def test_no_content_is_sent_when_server_rejects_recipient_but_accepts_data():
    """RFC 2920 §3.1: the client sends only the final dot."""
    script = Script(replies={"RCPT": b"550 5.1.1 who?\r\n"})
    async with relay(script) as (harness, mx):
        await harness.deliver(outbox_json())
        assert harness.result("failure")["state"] == "rcptto"
        assert [mail.content for mail in mx.mail] == [b""]


STAGE_STATES = {
    "banner": "intro",
    "EHLO": "ehlo",
    "MAIL": "mailfrom",
    "RCPT": "rcptto",
    "DATA": "data",
    "content": "message",
}


@pytest.mark.parametrize("stage", STAGE_STATES)
async def test_lost_connection_defers_message_at_every_smtp_stage(stage):
    async with relay(Script(drop=frozenset({stage}))) as (harness, mx):
        assert await harness.deliver(outbox_json()) == "ack"
        result = harness.result("retry")
        assert (result["state"], result["result"], result["status"]) == (STAGE_STATES[stage], "lost", "4.4.2")
        assert len(mx.dialogs) == 1


@pytest.mark.parametrize("stage", STAGE_STATES)
async def test_unresponsive_server_times_out_at_every_smtp_stage(stage):
    result = await deliver_once(Script(stall=frozenset({stage})), delivery_timeouts=short_timeout(PHASES[stage]))
    assert (result["state"], result["result"]) == (STAGE_STATES[stage], "timeout")


async def test_slowly_trickled_greeting_does_not_extend_its_timeout():
    script = Script(replies={"banner": b"220-" + b"hello " * 100 + b"\r\n220 mx\r\n"}, byte_pause_s=0.1)
    result = await deliver_once(script, delivery_timeouts=short_timeout("banner"))
    assert (result["state"], result["result"]) == ("intro", "timeout")


async def test_attempt_timeout_interrupts_stalled_delivery():
    result = await deliver_once(Script(stall=frozenset({"DATA"})), delivery_attempt_timeout=1)
    assert (result["state"], result["result"]) == ("data", "timeout")


@pytest.mark.parametrize("lines", [1, 1000])
async def test_attempt_timeout_does_not_apply_after_final_dot(lines):
    """Giving up after the final dot would send the message twice."""
    async with relay(delivery_attempt_timeout=2) as (harness, mx):
        mx.gate.clear()
        consumed = harness.queues.dispatch(outbox_json(mime="Subject: hi\r\n\r\n" + ("x" * 990 + "\r\n") * lines))
        await mx.wait_for(lambda: mx.dialogs and mx.dialogs[0][-1:] == ["DATA"])
        await asyncio.sleep(2.2)
        mx.gate.set()
        await consumed.outcome()
        assert harness.result("success")["code"] == 250


@pytest.mark.parametrize("lines", [1, 1000])
async def test_reply_received_while_process_was_frozen_is_not_a_timeout(lines):
    with ThreadedMx() as mx:
        timeouts = options().delivery_timeouts._replace(dot=1)
        async with DeliveryHarness(options=options(delivery_port=mx.port, delivery_timeouts=timeouts)) as harness:
            harness.resolver.add("example.com", (10, "mx.example.com", "127.0.0.1"))
            consumed = harness.queues.dispatch(outbox_json(mime="Subject: hi\r\n\r\n" + ("x" * 990 + "\r\n") * lines))
            await asyncio.to_thread(mx.dot_received.wait, MAX_WAIT_S)
            await asyncio.sleep(0.05)  # let the client start waiting for the reply
            mx.may_reply.set()
            time.sleep(1.5)  # block the event loop
            await consumed.outcome()
            assert harness.result("success")["code"] == 250


async def test_rejection_during_data_stops_sending_content():
    content = "Subject: big\r\n\r\n" + ("x" * 998 + "\r\n") * 20_000
    async with relay(Script(refuse_after_bytes=100_000)) as (harness, _):
        await harness.deliver(outbox_json(mime=content))
        result = harness.result("failure")
        assert (result["state"], result["code"], result["status"]) == ("data", 552, "5.3.4")
        assert result["sent"]["data"] < 15_000_000


async def test_server_that_stops_reading_content_times_out():
    content = "Subject: big\r\n\r\n" + ("x" * 998 + "\r\n") * 20_000
    async with relay(Script(refuse_after_bytes=10, early=b""), delivery_timeouts=short_timeout("block")) as (
        harness,
        _,
    ):
        await harness.deliver(outbox_json(mime=content))
        result = harness.result("retry")
        assert (result["state"], result["result"]) == ("data", "timeout")


async def test_message_over_advertised_size_limit_fails_without_mail_command():
    script = Script(replies={"EHLO": b"250-mx\r\n250 SIZE 20\r\n"})
    async with relay(script) as (harness, mx):
        await harness.deliver(outbox_json())
        result = harness.result("failure")
        assert (result["code"], result["status"], result["category"]) == (552, "5.3.4", "content")
        assert mx.dialogs == [["EHLO out.test"]]


async def test_remote_reply_text_is_sanitized_and_truncated_in_result():
    text = b"550-5.1.1 \x1b[31mno\x00 \xff\r\n" + b"550-5.1.1 " + b"long " * 300 + b"\r\n550 5.1.1 end\r\n"
    result = await deliver_once(Script(replies={"RCPT": text}), "failure")
    assert result["description"].startswith("[31mno  \ufffd long")
    assert len(result["description"]) == 1000


# MX hosts, source IPs and smarthosts.


@asynccontextmanager
async def two_hosts(
    first: Script, second: Script, *, names: DeliveryNames = NAMES, **changes
) -> AsyncIterator[tuple[DeliveryHarness, FakeMx, FakeMx]]:
    """Two MX hosts, the first preferred."""
    async with (
        FakeMx(first, ip="127.0.0.2") as one,
        FakeMx(second, ip="127.0.0.3", port=one.port) as two,
        DeliveryHarness(options=options(delivery_port=one.port, **changes), names=names) as harness,
    ):
        harness.resolver.add("example.com", (10, "one.example.com", one.ip), (20, "two.example.com", two.ip))
        yield harness, one, two


@pytest.mark.parametrize(
    "first",
    [
        Script(replies={"banner": b"554 no\r\n"}),
        Script(replies={"banner": b"421 busy\r\n"}),
        Script(replies={"EHLO": b"450 busy\r\n"}),
        Script(replies={"EHLO": b"550 no\r\n", "HELO": b"550 no\r\n"}),
        Script(drop=frozenset({"banner"})),
        Script(stall=frozenset({"banner"})),
    ],
    ids=["554", "421", "ehlo 450", "ehlo and helo 550", "closes", "silent"],
)
async def test_failure_before_mail_command_falls_back_to_next_mx(first):
    changes = {"delivery_timeouts": short_timeout("banner")._replace(banner=3.0)} if first.stall else {}
    async with two_hosts(first, Script(), **changes) as (harness, one, two):
        await harness.deliver(outbox_json())
        assert harness.result("success")["to"] == "127.0.0.3"
        assert (len(one.dialogs), len(two.mail)) == (1, 1)


async def test_recipient_deferral_from_preferred_mx_does_not_try_backup_mx():
    async with two_hosts(Script(replies={"RCPT": b"450 4.2.0 later\r\n"}), Script()) as (harness, one, two):
        await harness.deliver(outbox_json())
        assert harness.result("retry")["to"] == "127.0.0.2"
        assert (len(one.dialogs), len(two.dialogs)) == (1, 0)


REJECTING = Script(replies={"banner": b"554 no\r\n"})
BLOCKED = Script(replies={"banner": b"554 5.7.0 Blocked - see https://lists.example/dnsbl?ip=192.0.2.1\r\n"})


@pytest.mark.parametrize("order", [1, -1])
async def test_result_reports_smtp_reply_rather_than_other_mx_connection_failure(order: int):
    async with two_hosts(*[Script(drop=frozenset({"banner"})), REJECTING][::order]) as (harness, *_):
        await harness.deliver(outbox_json())
        assert harness.result("retry")["code"] == 554


@pytest.mark.parametrize(
    "replies",
    [{"banner": b"554 no\r\n"}, {"banner": b"521 no mail here\r\n"}, {"EHLO": b"550 no\r\n", "HELO": b"550 no\r\n"}],
    ids=["554", "521", "ehlo"],
)
async def test_rejected_greeting_is_retried_until_expiry_then_bounces_with_reply(replies: dict[str, bytes]):
    """Such a rejection concerns our server rather than the message, and may be lifted."""
    rejecting = Script(replies=replies)
    names = replace(NAMES, dsn="dsn")
    async with two_hosts(rejecting, rejecting, names=names, max_delivertime=1000) as (harness, one, two):
        await harness.deliver(outbox_json())
        [retry] = harness.queues.stored["outbox"]
        assert [len(one.dialogs), len(two.dialogs), harness.queues.stored["dsn"]] == [1, 1, []]
        harness.clock.forward(600)
        await harness.deliver(retry.json)
        code = int(next(reversed(replies.values()))[:3])
        assert (harness.result("failure")["code"], len(one.dialogs)) == (code, 2)
        [notice] = harness.queues.stored["dsn"]
        assert f"Diagnostic-Code: smtp; {code} no" in notice.json["mime"]


async def test_source_ip_blocked_by_a_site_backs_off_while_other_ips_deliver():
    message = outbox_json(ips=["127.0.0.8"])
    async with relay(BLOCKED, Script()) as (harness, mx):
        await harness.deliver(message)
        assert harness.result("retry")["category"] == "reputation"
        await harness.deliver(message)
        assert [len(mx.dialogs), len(harness.queues.stored["retry"])] == [1, 2]
        await harness.deliver(outbox_json(ips=["127.0.0.9"]))
        assert [mail.client_ip for mail in mx.mail] == ["127.0.0.9"]
        [line] = harness.lines.of("delivery.unwelcome")
        assert (line["egress_source"], line["reply_code"]) == ("127.0.0.8", 554)
        [site_row] = [row for row in harness.pipeline.show("sites") if "offline" in row]
        assert (site_row["offline"], site_row["source"]) == ("mx.example.com", "127.0.0.8")
        harness.clock.forward(600)
        await harness.deliver(message)
        assert [mail.client_ip for mail in mx.mail] == ["127.0.0.9", "127.0.0.8"]


async def test_blocked_source_ip_falls_back_to_next_ip_in_same_attempt():
    async with relay(BLOCKED, Script(), smtp_default_ips=("127.0.0.8", "127.0.0.9")) as (harness, mx):
        await harness.deliver(outbox_json())
        assert (harness.result("success")["attempt"], len(mx.dialogs)) == (1, 2)


@pytest.mark.parametrize(
    ("banner", "connections"),
    [
        (b"421 4.7.0 [TSS04] Messages from 192.0.2.1 temporarily deferred due to unexpected volume\r\n", 1),
        (b"421 4.7.0 Too many concurrent connections from your network\r\n", 1),
        (b"554 5.7.1 Service unavailable; client host blocked using a block list\r\n", 1),
        (b"421 4.3.2 too many connections\r\n", 2),
        (b"554 no\r\n", 2),
    ],
)
async def test_rejected_greeting_limits_how_many_mx_addresses_are_tried(banner: bytes, connections: int):
    """More connections would only prolong a block."""
    async with relay(Script(replies={"banner": banner})) as (harness, mx):
        harness.resolver.add("example.com", (10, "mx.example.com", mx.ip))
        harness.resolver.ips["mx.example.com"] = [mx.ip] * 24
        await harness.deliver(outbox_json())
        assert (harness.result("retry")["state"], len(mx.dialogs)) == ("intro", connections)


async def test_unresponsive_site_defers_all_waiting_messages_after_one_timeout():
    script = Script(stall=frozenset({"banner"}))
    async with relay(script, delivery_timeouts=short_timeout("banner")) as (harness, mx):
        consumed = [harness.queues.dispatch(outbox_json(f"user{n}@example.com")) for n in range(50)]
        for message in consumed:
            assert await message.outcome() == "ack"
        assert len(harness.queues.stored["retry"]) == 50
        assert len(mx.dialogs) == 1


async def test_source_ips_in_message_override_default_ips():
    async with relay(smtp_default_ips=("127.0.0.8",)) as (harness, mx):
        await harness.deliver(outbox_json(ips=["127.0.0.9"]))
        await harness.deliver(outbox_json())
        assert [mail.client_ip for mail in mx.mail] == ["127.0.0.9", "127.0.0.8"]


async def test_delivery_uses_default_source_ip_if_ip_that_received_the_message_cannot_be_bound():
    mapped = {"ips": ["198.51.100.1"], "connection": {"local-ip": "198.51.100.1"}}
    async with relay(smtp_default_ips=("127.0.0.8",)) as (harness, mx):
        await harness.deliver(outbox_json(**mapped))
        assert mx.mail[0].client_ip == "127.0.0.8"
        [line] = harness.lines.of("delivery.fallback")
        assert (line["local_ip"], line["egress_source"]) == ("198.51.100.1", "127.0.0.8")


@pytest.mark.parametrize("ips", [["198.51.100.1"], ["198.51.100.1", "198.51.100.2"], ["nonsense"]])
async def test_message_fails_permanently_if_none_of_its_source_ips_can_be_bound(ips):
    async with relay(smtp_default_ips=("127.0.0.8",)) as (harness, mx):
        await harness.deliver(outbox_json(ips=ips))
        result = harness.result("failure")
        assert (result["state"], result["result"]) == ("bind", "error")
        assert mx.dialogs == []


async def test_unbindable_default_source_ip_defers_instead_of_bouncing():
    """A wrong ``smtp-default-ips`` is a configuration error, not a fault of the message."""
    mapped = {"ips": ["198.51.100.1"], "connection": {"local-ip": "198.51.100.1"}}
    for message in (outbox_json(), outbox_json(**mapped)):
        async with relay(smtp_default_ips=("198.51.100.2",)) as (harness, mx):
            await harness.deliver(message)
            result = harness.result("retry")
            assert (result["state"], result["result"], result["status"]) == ("bind", "error", "4.3.5")
            assert mx.dialogs == []


async def test_unbindable_source_ips_are_skipped_if_another_works():
    async with relay() as (harness, mx):
        await harness.deliver(outbox_json(ips=["198.51.100.1", "127.0.0.9", "198.51.100.2"]))
        assert mx.mail[0].client_ip == "127.0.0.9"


async def test_ipv6_source_for_ipv4_host_is_skipped_or_defers_without_bind_error():
    async with relay() as (harness, mx):
        await harness.deliver(outbox_json(ips=["::1"]))
        assert harness.result("retry")["state"] == "connect"
        await harness.deliver(outbox_json(ips=["::1", "127.0.0.9"]))
        assert mx.mail[0].client_ip == "127.0.0.9"


async def test_smarthost_receives_mail_for_all_domains_without_mx_lookup():
    async with FakeMx() as mx:
        changes = {"smarthost": "relay.test", "smarthost_port": mx.port, "delivery_allow_private": False}
        async with DeliveryHarness(options=options(**changes)) as harness:
            harness.resolver.ips["relay.test"] = [mx.ip]
            await harness.deliver(outbox_json("bob@nowhere.example"))
            await harness.deliver(outbox_json("cem@elsewhere.example"))
            assert len(mx.mail) == 2
            assert harness.resolver.asked == ["relay.test"]
            assert len(mx.dialogs) == 1


async def test_smarthost_in_message_overrides_mx_and_configured_smarthost():
    network = DeliveryHarness(options=options(smarthost="other.test", delivery_allow_private=False))
    async with FakeMx() as mx, network as harness:
        harness.resolver.ips["relay.test"] = [mx.ip]
        await harness.deliver(outbox_json("bob@nowhere.example", smarthost={"hostname": "relay.test", "port": mx.port}))
        assert len(mx.mail) == 1
        assert harness.resolver.asked == ["relay.test"]


@pytest.mark.parametrize(
    "smarthost",
    [
        {"port": 25},
        {"hostname": "a b"},
        {"hostname": "a.test", "port": 0},
        {"hostname": "a", "username": "u"},
        {"hostname": "a", "security": "none"},
    ],
)
async def test_message_with_invalid_smarthost_is_dead_lettered(smarthost):
    async with relay() as (harness, mx):
        await harness.deliver(outbox_json(smarthost=smarthost))
        assert len(harness.queues.stored["dead"]) == 1
        assert mx.dialogs == []


async def test_sink_address_receives_all_mail_with_one_connection_per_domain():
    async with FakeMx() as mx:
        changes = {"smtp_sink_address": "127.0.0.1", "smtp_sink_port": mx.port, "delivery_allow_private": False}
        async with DeliveryHarness(options=options(**changes)) as harness:
            await harness.deliver(outbox_json("bob@nowhere.example"))
            await harness.deliver(outbox_json("cem@elsewhere.example"))
            assert len(mx.mail) == len(mx.dialogs) == 2
            assert harness.resolver.asked == ["127.0.0.1", "127.0.0.1"]


# Connections.


async def test_connection_is_reused_up_to_messages_per_connection_limit():
    async with relay(delivery_messages_per_connection=3, delivery_connections_per_site=1) as (harness, mx):
        for n in range(7):
            await harness.deliver(outbox_json(f"user{n}@example.com"))
        assert [mail.connection for mail in mx.mail] == [0, 0, 0, 1, 1, 1, 2]
        assert [stored.json["results"][0]["messages"] for stored in harness.queues.stored["success"]] == [
            1, 2, 3, 1, 2, 3, 1,
        ]  # fmt: skip
        await mx.wait_for(lambda: [dialog[-1] for dialog in mx.dialogs[:2]] == ["QUIT", "QUIT"])


async def test_concurrent_connections_grow_up_to_per_site_limit():
    async with relay(delivery_connections_per_site=4) as (harness, mx):
        mx.gate.clear()
        consumed = [harness.queues.dispatch(outbox_json(f"user{n}@example.com")) for n in range(30)]
        await mx.wait_for(lambda: mx.open == 4)
        mx.gate.set()
        for message in consumed:
            assert await message.outcome() == "ack"
        assert len(mx.mail) == 30
        assert mx.peak_connections == 4


async def test_domains_with_same_mx_hosts_share_connections():
    async with relay() as (harness, mx):
        harness.resolver.add("example.net", (5, "mx.example.com", mx.ip))
        await harness.deliver(outbox_json("bob@example.com"))
        await harness.deliver(outbox_json("bob@example.net"))
        assert [mail.connection for mail in mx.mail] == [0, 0]


async def test_idle_connection_is_closed_with_quit():
    async with relay(delivery_idle=0) as (harness, mx):
        await harness.deliver(outbox_json())
        await mx.wait_for(lambda: mx.dialogs[0][-1:] == ["QUIT"] and mx.open == 0)


async def test_idle_connection_is_discarded_after_unsolicited_reply():
    async with relay(Script(idle_words=b"421 4.4.2 bye\r\n"), Script()) as (harness, mx):
        await harness.deliver(outbox_json())
        assert harness.result("success")["code"] == 250
        await mx.wait_for(lambda: mx.open == 0)
        await harness.deliver(outbox_json("cem@example.com"))
        assert [mail.connection for mail in mx.mail] == [0, 1]
        assert harness.queues.stored["retry"] == []


@pytest.mark.parametrize(
    "script",
    [
        Script(replies={"MAIL": [OK["MAIL"], b"421 4.7.0 one is enough\r\n"]}),
        Script(replies={"MAIL": [OK["MAIL"], b"421 4.7.0 one is enough\r\n"]}, close_after=frozenset({"QUIT"})),
    ],
)
async def test_421_on_reused_connection_reconnects_without_deferring(script):
    async with relay(script, delivery_connections_per_site=1) as (harness, mx):
        for n in range(4):
            await harness.deliver(outbox_json(f"user{n}@example.com"))
        assert [mail.connection for mail in mx.mail] == [0, 1, 2, 3]
        assert harness.queues.stored["retry"] == []


async def test_421_on_new_connection_defers_message():
    result = await deliver_once(Script(replies={"MAIL": b"421 4.7.0 not today\r\n"}))
    assert (result["state"], result["code"]) == ("mailfrom", 421)


async def test_idle_connection_is_closed_to_make_room_for_another_source_ip_at_connection_limit():
    """One source IP must not starve the others."""
    async with relay(delivery_connections_per_site=1, delivery_idle=600) as (harness, mx):
        await harness.deliver(outbox_json(ips=["127.0.0.8"]))
        async with asyncio.timeout(MAX_WAIT_S):
            await harness.deliver(outbox_json(ips=["127.0.0.9"]))
        assert [mail.client_ip for mail in mx.mail] == ["127.0.0.8", "127.0.0.9"]
        assert mx.peak_connections == 1


# TLS.


@pytest.fixture(scope="module")
def authority() -> trustme.CA:
    return trustme.CA()


def server_tls(authority: trustme.CA, name: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert(name).configure_cert(context)
    return context


def network_trusting(authority: trustme.CA):
    verified = client_context(verified=True)
    authority.configure_trust(verified)
    return network_context(verified_tls=verified)


async def test_opportunistic_starttls_accepts_any_certificate_and_reports_it(authority):
    async with relay(Script(tls=server_tls(authority, "other.test"))) as (harness, mx):
        await harness.deliver(outbox_json())
        assert mx.mail[0].secure
        result = harness.result("success")
        assert result["tls-policy"] == "opportunistic"
        assert result["cipher"]["version"] == "TLSv1.3"
        assert result["cipher"]["bits"] >= 128
        assert result["certificate"]["verified"] is False
        assert result["certificate"]["subject"]
        assert result["certificate"]["notafter"]
        assert mx.dialogs[0][:3] == ["EHLO out.test", "STARTTLS", "EHLO out.test"]


async def test_opportunistic_tls_retries_in_plaintext_after_failed_handshake():
    async with relay(Script(break_tls=True)) as (harness, mx):
        await harness.deliver(outbox_json())
        assert [mail.secure for mail in mx.mail] == [False]
        assert mx.mail[0].connection == 1


@pytest.mark.parametrize("security", ["required", "verified"])
@pytest.mark.parametrize("script", [Script(), Script(break_tls=True), Script(replies={"STARTTLS": b"454 no\r\n"})])
async def test_required_tls_defers_instead_of_sending_plaintext(security, script):
    async with relay(script) as (harness, mx):
        await harness.deliver(outbox_json(security=security))
        assert harness.result("retry")["state"] == "starttls"
        assert harness.result("retry")["category"] == "tls"
        assert mx.mail == []


async def test_optional_security_level_skips_starttls_even_if_offered(authority):
    async with relay(Script(tls=server_tls(authority, "mx.example.com")), delivery_security="optional") as (
        harness,
        mx,
    ):
        await harness.deliver(outbox_json())
        assert not mx.mail[0].secure
        assert harness.result("success")["tls-policy"] == "none"


async def test_opportunistic_tls_continues_in_plaintext_when_starttls_is_rejected():
    ehlo = b"250-mx\r\n250 STARTTLS\r\n"
    async with relay(Script(replies={"EHLO": ehlo, "STARTTLS": b"454 4.7.0 not now\r\n"})) as (harness, mx):
        await harness.deliver(outbox_json())
        assert mx.mail[0].connection == 0


@pytest.mark.parametrize(("name", "queue"), [("mx.example.com", "success"), ("other.test", "retry")])
async def test_verified_tls_requires_certificate_matching_mx_hostname(authority, name, queue):
    script = Script(tls=server_tls(authority, name))
    async with relay(script, network=network_trusting(authority), delivery_security="verified") as (harness, _):
        await harness.deliver(outbox_json())
        result = harness.result(queue)
        assert result["tls-policy"] == "verified"
        if queue == "success":
            assert result["certificate"]["verified"] is True
        else:
            assert (result["state"], result["result"]) == ("starttls", "error")


@pytest.mark.parametrize("is_advertised", [True, False])
async def test_requiretls_message_fails_unless_server_advertises_requiretls(authority, is_advertised):
    """RFC 8689 §4.2.1."""
    extensions = b"250-mx\r\n250-STARTTLS\r\n250 REQUIRETLS\r\n" if is_advertised else b"250-mx\r\n250 STARTTLS\r\n"
    script = Script(tls=server_tls(authority, "mx.example.com"), replies={"EHLO": extensions})
    async with relay(script, network=network_trusting(authority), delivery_security="optional") as (harness, mx):
        await harness.deliver(outbox_json(requiretls=True))
        if is_advertised:
            assert harness.result("success")["certificate"]["verified"] is True
            assert mx.mail[0].commands[0].endswith(" REQUIRETLS")
        else:
            result = harness.result("failure")
            assert (result["code"], result["status"]) == (550, "5.7.30")
            assert not mx.mail


async def test_requiretls_message_skips_to_mx_that_advertises_requiretls(authority):
    replies = {"EHLO": b"250-mx\r\n250-STARTTLS\r\n250 REQUIRETLS\r\n"}
    first = Script(tls=server_tls(authority, "one.example.com"), replies={"EHLO": b"250-mx\r\n250 STARTTLS\r\n"})
    second = Script(tls=server_tls(authority, "two.example.com"), replies=replies)
    async with (
        FakeMx(first, ip="127.0.0.2") as one,
        FakeMx(second, ip="127.0.0.3", port=one.port) as two,
        DeliveryHarness(options=options(delivery_port=one.port), network=network_trusting(authority)) as harness,
    ):
        harness.resolver.add("example.com", (10, "one.example.com", one.ip), (20, "two.example.com", two.ip))
        await harness.deliver(outbox_json(requiretls=True))
        assert harness.result("success")["to"] == two.ip
        assert [len(one.mail), len(two.mail)] == [0, 1]


@pytest.mark.parametrize("security", ["optional", "opportunistic", "required", "verified"])
@pytest.mark.parametrize("name", ["127.0.0.1", "other.test"])
async def test_secure_port_uses_implicit_tls_at_every_security_level(authority, security, name):
    """Only the level ``verified`` checks the certificate's name."""
    async with FakeMx(secure=server_tls(authority, name)) as mx:
        secure = options(delivery_secure_port=(mx.port,))
        async with DeliveryHarness(options=secure, network=network_trusting(authority)) as harness:
            await harness.deliver(outbox_json(smarthost={"hostname": mx.ip, "port": mx.port, "security": security}))
            if name == mx.ip or security != "verified":
                assert harness.result("success")["cipher"]["version"].startswith("TLSv1.")
                assert mx.dialogs[0][0] == "EHLO out.test"
            else:
                assert (harness.result("retry")["state"], mx.mail) == ("starttls", [])


async def test_plaintext_server_on_implicit_tls_port_defers_message():
    async with FakeMx() as mx, DeliveryHarness(options=options(delivery_secure_port=(mx.port,))) as harness:
        await harness.deliver(outbox_json(smarthost={"hostname": mx.ip, "port": mx.port}))
        assert (harness.result("retry")["state"], mx.mail) == ("starttls", [])


async def test_requiretls_message_fails_if_server_lacks_starttls(authority):
    async with relay(Script(), network=network_trusting(authority), delivery_security="optional") as (harness, mx):
        await harness.deliver(outbox_json(requiretls=True))
        item = harness.result("failure")
        assert (item["state"], item["code"], item["status"]) == ("starttls", 550, "5.7.10")
        assert not mx.mail


async def test_plaintext_injected_after_starttls_reply_defers_message(authority):
    script = Script(tls=server_tls(authority, "mx"), replies={"STARTTLS": b"220 go\r\n250 SIZE 1\r\n"})
    async with relay(replace(script, replies={"EHLO": b"250-mx\r\n250 STARTTLS\r\n", **script.replies})) as (
        harness,
        _,
    ):
        await harness.deliver(outbox_json(security="required"))
        result = harness.result("retry")
        assert (result["state"], result["result"]) == ("starttls", "invalid")


# Shutdown and reload.


async def test_shutdown_finishes_active_delivery_and_requeues_waiting_messages():
    async with relay(delivery_connections_per_site=1) as (harness, mx):
        mx.gate.clear()
        consumed = [harness.queues.dispatch(outbox_json(f"user{n}@example.com")) for n in range(5)]
        await mx.wait_for(lambda: mx.dialogs and mx.dialogs[0][-1:] == ["DATA"])
        stopping = asyncio.ensure_future(harness.service.stop(grace_s=10))
        assert [await message.outcome() for message in consumed[1:]] == ["requeue"] * 4
        assert not harness.queues.consuming
        mx.gate.set()
        await stopping
        assert await consumed[0].outcome() == "ack"
        assert len(mx.mail) == 1
        assert harness.claims.held == set()


async def test_shutdown_requeues_delivery_that_outlasts_grace_period():
    async with relay(Script(stall=frozenset({"content"}))) as (harness, mx):
        consumed = harness.queues.dispatch(outbox_json())
        await mx.wait_for(lambda: mx.dialogs and mx.dialogs[0][-1:] == ["DATA"])
        await harness.service.stop(grace_s=0.1)
        assert await consumed.outcome() == "requeue"


async def test_reloaded_delivery_options_apply_to_next_message():
    async with relay(smtp_default_ips=("127.0.0.8",)) as (harness, mx):
        await harness.deliver(outbox_json())
        harness.pipeline.reload(replace(harness.options, smtp_default_ips=("127.0.0.9",)))
        await harness.deliver(outbox_json())
        assert [mail.client_ip for mail in mx.mail] == ["127.0.0.8", "127.0.0.9"]
