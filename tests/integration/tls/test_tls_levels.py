"""Runtime rules that set the outbound TLS level."""

from __future__ import annotations

import asyncio
import os
import ssl
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import trustme

from mtaq.client import connect
from mtaq.rules.scopes import Scope
from mtaq.rules.types.rewrite import RewriteRule
from mtaq.rules.types.tls import TlsLevel
from tests.support.delivery import START, DeliveryHarness, options, outbox_json, set_rules
from tests.support.fake_mx import FakeMx, Script
from tests.support.instance import Relay
from tests.support.waiting import MAX_WAIT_S

RULE_DEFAULTS: Any = {"created_at": START}


@asynccontextmanager
async def harness(*scripts: Script, **changes: Any) -> AsyncIterator[tuple[DeliveryHarness, FakeMx]]:
    """A delivery service and one remote server, which offers no TLS unless *scripts* enable it."""
    async with FakeMx(*scripts) as mx:
        sink = {"smtp_sink_address": "127.0.0.1", "smtp_sink_port": mx.port}
        async with DeliveryHarness(options=options(**sink, **changes)) as delivery:
            yield delivery, mx


@pytest.fixture(scope="module")
def encrypted() -> Script:
    """A server with a certificate from an untrusted CA."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trustme.CA().issue_cert("127.0.0.1").configure_cert(context)
    return Script(tls=context)


async def test_required_tls_rule_defers_mail_for_its_domain_when_server_lacks_starttls():
    async with harness() as (delivery, mx):
        set_rules(
            delivery.control, "tls_levels", TlsLevel(**RULE_DEFAULTS, scope=Scope(domain="a.test"), level="required")
        )
        await delivery.deliver(outbox_json("bob@a.test"))
        result = delivery.result("retry")
        assert (result["state"], result["result"], result["status"]) == ("starttls", "error", "4.7.4")
        assert (result["tls-policy"], result["category"]) == ("required", "tls")
        assert not any(line.startswith("MAIL") for dialog in mx.dialogs for line in dialog)
        await delivery.deliver(outbox_json("bob@b.test"))
        assert [mail.secure for mail in mx.mail] == [False]
        assert delivery.result("success")["tls-policy"] == "opportunistic"
        set_rules(delivery.control, "tls_levels")
        await delivery.deliver(outbox_json("bob@a.test"))
        assert [mail.commands[1] for mail in mx.mail] == ["RCPT TO:<bob@b.test>", "RCPT TO:<bob@a.test>"]


async def test_tls_rule_stops_applying_when_it_expires():
    async with harness() as (delivery, mx):
        expires_at = START + timedelta(seconds=60)
        tls_rule = TlsLevel(**RULE_DEFAULTS, scope=Scope(domain="*.test"), level="verified", expires_at=expires_at)
        set_rules(delivery.control, "tls_levels", tls_rule)
        await delivery.deliver(outbox_json("bob@a.test"))
        assert (delivery.result("retry")["tls-policy"], mx.mail) == ("verified", [])
        delivery.clock.forward(60)
        await delivery.deliver(outbox_json("bob@a.test"))
        assert len(mx.mail) == 1


async def test_plaintext_connection_is_not_reused_after_tls_becomes_required(encrypted: Script):
    async with harness(encrypted, delivery_security="optional") as (delivery, mx):
        await delivery.deliver(outbox_json())
        set_rules(
            delivery.control, "tls_levels", TlsLevel(**RULE_DEFAULTS, scope=Scope(site="example.com"), level="required")
        )
        await delivery.deliver(outbox_json())
        assert [(mail.connection, mail.secure) for mail in mx.mail] == [(0, False), (1, True)]


async def test_new_tls_rule_applies_to_message_already_waiting_for_connection():
    async with harness(delivery_connections_per_site=1) as (delivery, mx):
        mx.gate.clear()
        running = delivery.queues.dispatch(outbox_json("ann@a.test"))
        await mx.wait_for(lambda: mx.dialogs and "DATA" in mx.dialogs[0])
        waiting = delivery.queues.dispatch(outbox_json("bob@a.test"))
        set_rules(delivery.control, "tls_levels", TlsLevel(**RULE_DEFAULTS, scope=Scope(), level="required"))
        mx.gate.set()
        assert (await running.outcome(), await waiting.outcome()) == ("ack", "ack")
        assert [mail.commands[1] for mail in mx.mail] == ["RCPT TO:<ann@a.test>"]
        assert delivery.result("retry")["tls-policy"] == "required"


async def test_tls_level_in_message_overrides_tls_rule_and_rewrite_rule_overrides_both():
    async with harness() as (delivery, mx):
        set_rules(
            delivery.control, "tls_levels", TlsLevel(**RULE_DEFAULTS, scope=Scope(domain="a.test"), level="required")
        )
        await delivery.deliver(outbox_json("bob@a.test", security="opportunistic"))
        assert len(mx.mail) == 1
        rule = RewriteRule(
            **RULE_DEFAULTS, position=1, kind="wildcard", recipient="*@a.test", properties={"security": "verified"}
        )
        set_rules(delivery.control, "rewrite_rules", rule)
        await delivery.deliver(outbox_json("bob@a.test", security="opportunistic"))
        assert (len(mx.mail), delivery.result("retry")["tls-policy"]) == (1, "verified")


class RunningRelay:
    """A relay process, with helpers to run commands and send mail."""

    def __init__(self, relay: Relay, address: str) -> None:
        self.relay = relay
        self.address = address

    async def mtaq(self, *arguments: str) -> None:
        """Run an ``mtaq`` command."""
        command = [sys.executable, "-m", "mtaq", *arguments, "--config", str(self.relay.configuration)]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("MTAQ_")}
        process = await asyncio.to_thread(
            subprocess.run, command, env=environment, capture_output=True, text=True, timeout=MAX_WAIT_S
        )
        assert process.returncode == 0, process.stderr

    async def outcome(self, recipient: str) -> dict[str, Any]:
        """Send a message; return its first attempt."""
        async with connect(self.address) as queues:
            await queues.publish("outbox", outbox_json(recipient))
            async for message in queues.consume("outcomes", prefetch=1):
                async with message:
                    assert message["recipient"] == recipient
                    result: dict[str, Any] = message["results"][-1]
                    return result
        raise AssertionError("the queue ended")

    async def until(self, recipient: str, state: str) -> dict[str, Any]:
        """Send messages until one ends in *state*."""
        async with asyncio.timeout(MAX_WAIT_S):
            while (result := await self.outcome(recipient))["state"] != state:
                await asyncio.sleep(0.2)
            return result


@pytest.fixture
async def running(tmp_path: Path) -> AsyncIterator[tuple[RunningRelay, FakeMx]]:
    """A relay that delivers to a host without TLS."""
    address = f"embedded://{tmp_path / 'queue'}"
    async with FakeMx() as mx:
        relay = Relay(
            tmp_path, address, command="deliver", smtp_sink_address="127.0.0.1", smtp_sink_port=mx.port, smtp_threads=1,
            rabbitmq_success="outcomes", rabbitmq_retry="outcomes",
        )  # fmt: skip
        try:
            await asyncio.to_thread(relay.start)
            await asyncio.to_thread(relay.wait_ready)
            yield RunningRelay(relay, address), mx
        finally:
            await asyncio.to_thread(relay.cleanup)


async def test_tls_add_command_takes_effect_in_running_relay_until_expiry(running: tuple[RunningRelay, FakeMx]):
    relay, mx = running
    assert (await relay.outcome("bob@a.test"))["tls-policy"] == "opportunistic"
    await relay.mtaq("tls", "add", "required", "--domain", "a.test", "--reason", "by contract")
    result = await relay.until("bob@a.test", "starttls")
    assert (result["result"], result["status"], result["tls-policy"]) == ("error", "4.7.4", "required")
    delivered_count = len(mx.mail)
    assert (await relay.outcome("bob@b.test"))["state"] == "message"
    assert (await relay.outcome("bob@a.test"))["state"] == "starttls"
    assert len(mx.mail) == delivered_count + 1
    await relay.mtaq("tls", "add", "required", "--domain", "a.test", "--expires", "1s")
    assert (await relay.until("bob@a.test", "message"))["tls-policy"] == "opportunistic"
