"""Smarthosts that are real Postfix instances: XOAUTH2 through Dovecot's SASL, and failover."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import trustme

from mtaq.config import DeliveryTimeouts
from tests.benchmarks.peers import end, wait_listening
from tests.benchmarks.postfix import Postfix, PostfixHold, can_run_postfix
from tests.support.delivery import DeliveryHarness, network_context, options, outbox_json
from tests.support.ports import free_port
from tests.support.providers import USER, TokenServer
from tests.support.waiting import MAX_WAIT_S

pytestmark = [
    pytest.mark.peers("postfix", "dovecot"),
    pytest.mark.skipif(not can_run_postfix(), reason="needs Postfix and root"),
]

DOVECOT = """\
base_dir = {directory}/dovecot
state_dir = {directory}/dovecot-state
log_path = {directory}/dovecot.log
protocols =
ssl = no
auth_mechanisms = xoauth2
auth_failure_delay = 0
passdb {{
  driver = oauth2
  args = {directory}/oauth2.conf
}}
service auth {{
  inet_listener {{
    address = 127.0.0.1
    port = {port}
  }}
}}
service anvil {{
  unix_listener anvil-auth-penalty {{
    mode = 0
  }}
}}
"""
OAUTH2 = """\
introspection_mode = post
introspection_url = http://127.0.0.1:{port}/introspect
username_attribute = email
active_attribute = active
active_value = true
"""
POSTFIX = """\
smtpd_tls_security_level = encrypt
smtpd_tls_chain_files = {directory}/server.pem
smtpd_sasl_auth_enable = yes
smtpd_sasl_type = dovecot
smtpd_sasl_path = inet:127.0.0.1:{port}
smtpd_relay_restrictions = permit_sasl_authenticated, reject
default_transport = discard
"""


@pytest.fixture
def directory() -> Iterator[Path]:
    """A directory that the servers' own users can enter."""
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o755)
        yield Path(name)


@contextlib.contextmanager
def oauth2_postfix(directory: Path, tokens: TokenServer, ca: trustme.CA) -> Iterator[Postfix]:
    port = free_port()
    ca.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(str(directory / "server.pem"))
    (directory / "dovecot.conf").write_text(DOVECOT.format(directory=directory, port=port))
    (directory / "oauth2.conf").write_text(OAUTH2.format(port=tokens.server_port))
    postfix = Postfix(directory, sessions=10, settings=POSTFIX.format(directory=directory, port=port))
    with (postfix.directory / "conf" / "master.cf").open("a") as master:
        master.write("tlsmgr unix - - n 1000? 1 tlsmgr\n")
    dovecot = subprocess.Popen(["dovecot", "-F", "-c", str(directory / "dovecot.conf")], start_new_session=True)
    try:
        wait_listening(port, dovecot, lambda: "see its standard error")
        postfix.start()
        yield postfix
    finally:
        postfix.stop()
        end(dovecot)


async def send(harness: DeliveryHarness, count: int) -> None:
    """Deliver *count* different messages concurrently."""
    messages = (outbox_json(mime=f"Subject: {number}\r\n\r\nhello\r\n") for number in range(count))
    await asyncio.gather(*map(harness.deliver, messages))


async def test_xoauth2_delivery_to_postfix_survives_token_expiry_and_revocation(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca, context, now = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), 0.0
    ca.configure_trust(context)
    monkeypatch.setattr("mtaq.deliver.routing.accounts.uptime_s", lambda: now)
    with TokenServer() as tokens, oauth2_postfix(directory, tokens, ca) as postfix:
        tokens.clock = lambda: now
        settings = options(
            smarthost=f"[127.0.0.1]:{postfix.port}",
            smarthost_username=USER,
            smarthost_oauth2_client_id="id",
            smarthost_oauth2_client_secret=tokens.client_secret,
            smarthost_oauth2_token_url=tokens.url,
            delivery_messages_per_connection=3,
            delivery_connections_per_site=4,
            delivery_timeouts=DeliveryTimeouts(),
        )
        async with DeliveryHarness(options=settings, network=network_context(verified_tls=context)) as harness:
            delivered = harness.queues.stored["success"]

            async def wait_for_deliveries(count: int) -> None:
                async with asyncio.timeout(MAX_WAIT_S):
                    while len(delivered) < count:
                        assert not harness.queues.stored["retry"], harness.queues.stored["retry"][0].json["results"]
                        await asyncio.sleep(0.002)

            load = asyncio.create_task(send(harness, 150))
            await wait_for_deliveries(20)
            now = 3400  # the first token is about to expire
            await wait_for_deliveries(60)
            now = 3700
            await wait_for_deliveries(90)
            assert (len(tokens.issued), tokens.rejected) == (2, 0)
            tokens.revoke()
            await load
            assert (len(delivered), len(tokens.issued)) == (150, 3)
            assert tokens.rejected
            assert {stored.json["results"][0]["authentication"] for stored in delivered} == {"XOAUTH2"}


async def test_delivery_fails_over_to_second_postfix_smarthost_and_back(directory: Path) -> None:
    first, second = (PostfixHold(directory / name, sessions=10) for name in ("first", "second"))
    settings = options(
        smarthost=f"[127.0.0.1]:{first.port}, [127.0.0.1]:{second.port}", delivery_messages_per_connection=1
    )
    try:
        first.start()
        second.start()
        async with DeliveryHarness(options=settings) as harness:
            await send(harness, 10)
            assert (first.collect(), second.collect()) == (10, 0)
            await asyncio.to_thread(first.stop)
            await send(harness, 10)
            assert (first.collect(), second.collect()) == (10, 10)
            await asyncio.to_thread(first.start)
            await send(harness, 10)
            assert (first.collect(), second.collect(), len(harness.queues.stored["success"])) == (20, 10, 30)
    finally:
        first.stop()
        second.stop()
