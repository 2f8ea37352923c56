"""SMTP AUTH with a smarthost: only over TLS, and without revealing the password."""

from __future__ import annotations

import ssl
from base64 import b64encode
from typing import Any

import pytest
import trustme

from mtaq.storage.history.writer import build_entry
from tests.support.delivery import DeliveryHarness, options, outbox_json
from tests.support.fake_mx import FakeMx, Script

pytestmark = pytest.mark.compiled

SECRET = "pa-ss-word"
PLAIN = b64encode(f"\0ada\0{SECRET}".encode()).decode()


@pytest.fixture(scope="module")
def context() -> ssl.SSLContext:
    tls_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trustme.CA().issue_cert("127.0.0.1").configure_cert(tls_context)
    return tls_context


@pytest.fixture
def submission(context):
    """Build scripts for a server that offers STARTTLS and accepts any login."""
    ehlo = b"250-mx.test\r\n250-PIPELINING\r\n250-STARTTLS\r\n250 AUTH LOGIN PLAIN\r\n"
    return lambda **replies: Script(tls=context, replies={"EHLO": ehlo, "AUTH": b"235 2.7.0 welcome\r\n", **replies})


def visible_output(harness: DeliveryHarness) -> str:
    """Return everything that was published, logged or kept in the history."""
    queues: Any = harness.queues
    published = [item.queue_message.body for name in ("results", "success", "failure") for item in queues.stored[name]]
    kept = [build_entry(record, detail) for _, record, detail in harness.kept]
    assert "EHLO out.test" in repr(kept)
    return repr(published) + repr(harness.lines.records) + repr(kept)


async def test_configured_smarthost_login_forces_starttls_and_hides_password(submission):
    async with FakeMx(submission()) as mx:
        changes = {"smarthost": "127.0.0.1", "smarthost_port": mx.port, "smarthost_username": "ada"}
        service = DeliveryHarness(options=options(smarthost_password=SECRET, delivery_security="optional", **changes))
        async with service as harness:
            await harness.deliver(outbox_json())
            await harness.deliver(outbox_json("cem@elsewhere.example"))
            assert [mail.secure for mail in mx.mail] == [True, True]
            [dialog] = mx.dialogs
            assert dialog[:4] == ["EHLO out.test", "STARTTLS", "EHLO out.test", f"AUTH PLAIN {PLAIN}"]
            assert [item.json["results"][0]["authentication"] for item in harness.queues.stored["success"]] == [
                "PLAIN", "PLAIN",
            ]  # fmt: skip
            assert SECRET not in visible_output(harness)


async def test_per_message_smarthost_logins_use_separate_connections_and_mask_password(submission):
    async with FakeMx(submission()) as mx, DeliveryHarness() as harness:
        for user in ("ada", "eve"):
            smarthost = {"hostname": "127.0.0.1", "port": mx.port, "username": user, "password": SECRET}
            await harness.deliver(outbox_json(smarthost=smarthost))
        assert len(mx.mail) == len(mx.dialogs) == 2
        reported = [item.json["smarthost"] for item in harness.queues.stored["success"]]
        assert [(each["username"], each["password"]) for each in reported] == [("ada", "***"), ("eve", "***")]
        assert SECRET not in visible_output(harness)


async def test_smarthost_password_is_kept_for_retry_but_masked_in_result(submission):
    async with FakeMx(submission(MAIL=b"451 4.3.0 later\r\n")) as mx, DeliveryHarness() as harness:
        smarthost = {"hostname": "127.0.0.1", "port": mx.port, "username": "ada", "password": SECRET}
        await harness.deliver(outbox_json(smarthost=smarthost))
        [requeued], [copy] = harness.queues.stored["outbox"], harness.queues.stored["retry"]
        assert requeued.json["smarthost"]["password"] == SECRET
        assert copy.json["smarthost"]["password"] == "***"


async def test_smarthost_without_starttls_gets_no_credentials_and_message_is_deferred(submission):
    script = Script(replies={"EHLO": b"250-mx.test\r\n250 AUTH PLAIN\r\n"})
    async with FakeMx(script) as mx, DeliveryHarness() as harness:
        smarthost = {"hostname": "127.0.0.1", "port": mx.port, "username": "ada", "password": SECRET}
        await harness.deliver(outbox_json(smarthost=smarthost))
        assert not any(line.startswith("AUTH") for dialog in mx.dialogs for line in dialog)
        assert harness.result("retry")["state"] == "starttls"


@pytest.mark.parametrize("reply", [b"535 5.7.8 no\r\n", b"454 4.7.0 later\r\n"])
async def test_rejected_smarthost_login_defers_instead_of_bouncing(submission, reply):
    async with FakeMx(submission(AUTH=reply)) as mx, DeliveryHarness() as harness:
        smarthost = {"hostname": "127.0.0.1", "port": mx.port, "username": "ada", "password": SECRET}
        await harness.deliver(outbox_json(smarthost=smarthost))
        item = harness.result("retry")
        assert (item["state"], item["result"], item["code"], item["category"]) == (
            "auth", "error", int(reply[:3]), "auth",
        )  # fmt: skip


async def test_configured_credentials_are_not_sent_to_smarthost_named_in_message(submission):
    async with FakeMx(submission()) as mx:
        changes = {"smarthost": "other.test", "smarthost_username": "ada", "smarthost_password": SECRET}
        async with DeliveryHarness(options=options(**changes)) as harness:
            await harness.deliver(outbox_json(smarthost={"hostname": "127.0.0.1", "port": mx.port}))
            assert not any(line.startswith("AUTH") for line in mx.dialogs[0])


@pytest.mark.parametrize(
    "echoed", [SECRET, PLAIN, f"AUTH PLAIN {PLAIN}", f"{PLAIN[:20]} {b64encode(SECRET.encode()).decode()}"]
)
@pytest.mark.parametrize("reply", ['500 5.5.1 Command unrecognized: "%s"', "%s", "235%s", "999 %s"])
async def test_password_echoed_by_smarthost_stays_out_of_results_logs_and_journal(submission, reply, echoed):
    async with FakeMx(submission(AUTH=(reply % echoed).encode() + b"\r\n")) as mx, DeliveryHarness() as harness:
        smarthost = {"hostname": "127.0.0.1", "port": mx.port, "username": "ada", "password": SECRET}
        await harness.deliver(outbox_json(smarthost=smarthost))
        assert harness.result("retry")["state"] == "auth"
        visible_output = str(
            [harness.result("retry"), harness.lines.records, [entry.data for entry in harness.journal.entries.values()]]
        )
        for secret in (SECRET, PLAIN, b64encode(SECRET.encode()).decode()):
            assert secret not in visible_output
