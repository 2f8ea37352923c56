"""Named routes, failover, OAuth2 and automatic pauses, with the delivery service in process and real sockets."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
import trustme

from mtaq.admin.diagnostics.finding import ERROR, WARNING
from mtaq.admin.diagnostics.routes import check_routes
from mtaq.config import load
from mtaq.config.smarthost import OAuth2Login
from mtaq.deliver.routing.oauth2 import RETRY_S, TokenError, TokenSource
from mtaq.deliver.scheduler.dispatch import RECHECK_DEBOUNCE_S
from mtaq.deliver.tls.contexts import smtp_client_context
from mtaq.model.errors import ResolverTimeout
from mtaq.rules.scopes import Scope
from mtaq.rules.types.dns_override import DnsOverride, OverrideHost
from mtaq.rules.types.pause import Pause
from mtaq.rules.types.route import RouteRule
from tests.support.delivery import START, DeliveryHarness, network_context, options, outbox_json, set_rules
from tests.support.fake_mx import FakeMx, Script
from tests.support.ports import free_port
from tests.support.providers import USER, ProviderSink, TokenServer


@pytest.fixture
def tokens() -> Iterator[TokenServer]:
    with TokenServer() as server:
        yield server


@pytest.fixture
def provider(tokens: TokenServer) -> Iterator[ProviderSink]:
    with ProviderSink(tokens) as sink:
        sink.passwords[USER] = "right-password"
        yield sink


def world_for(provider: ProviderSink, **changes: Any) -> DeliveryHarness:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    provider.ca.configure_trust(context)
    settings = {"smarthost": provider.address, "smarthost_username": USER, "delivery_messages_per_connection": 1}
    return DeliveryHarness(options=options(**settings | changes), network=network_context(verified_tls=context))


def oauth2(tokens: TokenServer) -> dict[str, str]:
    values = {"client_id": "id", "client_secret": tokens.client_secret, "token_url": tokens.url}
    return {f"smarthost_oauth2_{name}": value for name, value in values.items()}


def route(name: str, *ports: int, **fields: Any) -> RouteRule:
    return RouteRule(name=name, hosts=tuple(f"127.0.0.1:{port}" for port in ports), created_at=START, **fields)


def count(harness: DeliveryHarness, queue: str) -> int:
    return len(harness.queues.stored[queue])


async def test_route_precedence_is_explicit_route_then_dns_override_then_tag_then_default() -> None:
    async with FakeMx() as default, FakeMx() as named, FakeMx() as office:
        settings = options(smarthost=f"[127.0.0.1]:{default.port}")
        async with DeliveryHarness(options=settings) as harness:
            set_rules(harness.control, "routes", route("news", named.port, tags=("news",)))
            hosts = (OverrideHost("127.0.0.1", office.port),)
            set_rules(harness.control, "dns_overrides", DnsOverride(domain="a.test", hosts=hosts, created_at=START))
            for message, server in (
                (outbox_json(), default),
                (outbox_json(tags=["news"]), named),
                (outbox_json(tags=["news"], route="default"), default),
                (outbox_json("bob@a.test", tags=["news"]), office),
                (outbox_json("bob@a.test", route="news"), named),
            ):
                before = len(server.mail)
                await harness.deliver(message)
                assert len(server.mail) == before + 1, message
            await harness.deliver(outbox_json(route="typo"))
            assert harness.result("retry")["status"] == "4.3.5"


async def test_route_can_match_on_mx_hostname_and_looks_up_mx_only_when_needed():
    async with FakeMx() as default, FakeMx() as hosted, FakeMx() as named:
        harness = DeliveryHarness(options=options(smarthost=f"127.0.0.1:{default.port}"))
        harness.resolver.add("hosted.test", (10, "a.mx.big.test", "127.0.0.1"), (20, "backup.test", "127.0.0.1"))
        harness.resolver.add("other.test", (10, "mx.other.test", "127.0.0.1"))
        harness.resolver.mx["slow.test"] = ResolverTimeout("no answer")
        by_site = route("hosted", hosted.port, sites=("*.big.test",), senders=("example.org",))
        by_domain, by_tag = route("vip", named.port, domains=("vip.test",)), route("news", named.port, tags=("news",))
        set_rules(harness.control, "routes", by_site, by_domain, by_tag)
        async with harness:
            for message, server, needs_lookup in (
                (outbox_json("bob@hosted.test", tags=["news"]), hosted, True),
                (outbox_json("bob@other.test", tags=["news"]), named, True),
                (outbox_json("bob@not-in-dns.test"), default, True),
                (outbox_json("bob@hosted.test", envelope="eve@example.net"), default, False),
                (outbox_json("bob@vip.test"), named, False),
                (outbox_json("bob@slow.test", route="hosted"), hosted, False),
            ):
                before, harness.resolver.asked = len(server.mail), []
                await harness.deliver(message)
                assert len(server.mail) == before + 1, message
                assert any(name.endswith(".test") for name in harness.resolver.asked) == needs_lookup, message
            await harness.deliver(outbox_json("bob@slow.test"))
            assert harness.result("retry")["state"] == "dns"


async def test_route_property_is_ignored_when_no_named_routes_exist() -> None:
    async with (
        FakeMx() as server,
        DeliveryHarness(options=options(smarthost="127.0.0.1", smarthost_port=server.port)) as harness,
    ):
        for value in ("billing", {"team": "billing"}, 7):
            await harness.deliver(outbox_json(route=value))
        assert len(server.mail) == 3


async def test_failover_tries_every_route_host_and_then_the_fallback_route() -> None:
    busy = Script(replies={"banner": b"421 4.7.0 too many connections from your IP\r\n"})
    async with (
        FakeMx(busy) as one,
        FakeMx(busy) as two,
        FakeMx(busy) as three,
        FakeMx() as backup,
        DeliveryHarness() as harness,
    ):
        main = route("main", free_port(), one.port, two.port, three.port, fallback="backup", replace_sender="x@a.test")
        set_rules(harness.control, "routes", main, route("backup", backup.port, fallback="main"))
        await asyncio.sleep(2 * RECHECK_DEBOUNCE_S)  # the recheck after a rule change would restart the attempt
        await harness.deliver(outbox_json(route="main"))
        assert [len(server.dialogs) for server in (one, two, three)] == [1, 1, 1]
        assert backup.mail[0].commands[0].startswith("MAIL FROM:<ada@example.org>")


async def test_route_does_not_fail_over_after_unanswered_final_dot() -> None:
    """The first server may have accepted the message."""
    async with FakeMx(Script(drop=frozenset({"content"}))) as first, FakeMx() as second, DeliveryHarness() as harness:
        main = route("main", first.port, second.port, fallback="backup")
        set_rules(harness.control, "routes", main, route("backup", second.port))
        await harness.deliver(outbox_json(route="main"))
        assert (count(harness, "retry"), second.dialogs) == (1, [])


async def test_route_paused_by_operator_does_not_fail_over() -> None:
    async with FakeMx() as mx, DeliveryHarness() as harness:
        set_rules(harness.control, "routes", route("main", mx.port, fallback="backup"), route("backup", mx.port))
        set_rules(harness.control, "pauses", Pause(scope=Scope(), route="main", created_at=START))
        await harness.deliver(outbox_json(route="main"))
        assert (count(harness, "outbox"), mx.dialogs) == (1, [])
        await harness.deliver(outbox_json(route="backup"))
        assert len(mx.mail) == 1


async def test_rejected_smarthost_password_pauses_route_until_next_login_attempt_resume_or_reload(
    provider: ProviderSink,
) -> None:
    async with world_for(provider, smarthost_password="old-password") as harness:
        await asyncio.gather(*(harness.deliver(outbox_json(security=level)) for level in ("required", "verified") * 5))
        await harness.deliver(outbox_json())
        assert (provider.logins, len(harness.lines.of("delivery.route_paused"))) == (1, 1)
        assert harness.queues.stored["outbox"][-1].queue_message.headers["parked-reason"] == "pause"
        harness.clock.forward(601)
        await harness.deliver(outbox_json())
        await harness.deliver(outbox_json())
        assert provider.logins == 2
        harness.control.unsaved.clear()  # the pause is saved, and then removed by `mtaq resume`
        set_rules(harness.control, "pauses")
        await harness.deliver(outbox_json())
        assert provider.logins == 3
        harness.pipeline.reload(replace(harness.options, smarthost_password="right-password"))
        await harness.deliver(outbox_json())
        assert (len(provider.mail), count(harness, "failure")) == (1, 0)


async def test_operator_pause_holds_mail_that_would_otherwise_fail_over(provider: ProviderSink) -> None:
    async with (
        FakeMx() as backup,
        world_for(provider, smarthost_password="old", smarthost_fallback="backup") as harness,
    ):
        set_rules(harness.control, "routes", route("backup", backup.port))
        await harness.deliver(outbox_json())
        assert (len(backup.mail), len(harness.lines.of("delivery.route_paused"))) == (1, 1)
        harness.control.add(Pause(scope=Scope(), route="default", created_at=START))
        await harness.deliver(outbox_json())
        assert len(backup.mail) == 1
        assert harness.queues.stored["outbox"][-1].queue_message.headers["parked-reason"] == "pause"


async def test_bad_per_message_smarthost_password_is_tried_once_without_pausing_route(provider: ProviderSink) -> None:
    async with world_for(provider, smarthost_password="right-password") as harness:
        own = {"hostname": "127.0.0.1", "port": provider.server_address[1], "username": USER, "password": "wrong"}
        for message in (outbox_json(smarthost=own), outbox_json(smarthost=own), outbox_json()):
            await harness.deliver(message)
        assert (provider.rejections["login"], count(harness, "retry"), len(provider.mail)) == (1, 2, 1)


@pytest.mark.parametrize(
    ("name", "reply"),
    [
        ("microsoft365", "554 5.2.2 mailbox full; STOREDRV.Submission.Exception:QuotaExceededException.Mapi"),
        ("gmail", "550 5.4.5 Daily user sending limit exceeded."),
        ("ses", "454 Throttling failure: Daily message quota exceeded"),
    ],
)
async def test_exhausted_provider_quota_moves_mail_to_fallback_route(
    provider: ProviderSink, name: str, reply: str
) -> None:
    provider.quota, provider.quota_reply = 0, reply
    changes = {"smarthost_provider": name, "smarthost_password": "right-password", "smarthost_fallback": "backup"}
    async with FakeMx() as backup, world_for(provider, **changes) as harness:
        set_rules(harness.control, "routes", route("backup", backup.port))
        await harness.deliver(outbox_json())
        await harness.deliver(outbox_json())
        assert (provider.rejections["quota"], count(harness, "retry"), len(backup.mail)) == (1, 1, 1)


@pytest.mark.parametrize("is_allowed", [False, True])
async def test_route_sends_auth_without_tls_only_if_explicitly_allowed(is_allowed: bool) -> None:
    script = Script(replies={"EHLO": b"250-mx.test\r\n250 AUTH PLAIN\r\n", "AUTH": b"235 ok\r\n"})
    async with FakeMx(script) as mx, DeliveryHarness() as harness:
        set_rules(
            harness.control,
            "routes",
            route("lan", mx.port, username="a", password="b", allow_plaintext_auth=is_allowed),
        )
        await harness.deliver(outbox_json(route="lan"))
        assert any(line.startswith("AUTH") for line in mx.dialogs[0]) == bool(mx.mail) == is_allowed
        assert bool(harness.lines.of("delivery.plaintext_auth")) == is_allowed


async def test_verified_tls_works_with_server_that_offers_only_rsa_key_exchange() -> None:

    ca, server = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.issue_cert("127.0.0.1", key_type=trustme.KeyType.RSA).configure_cert(server)
    server.maximum_version = ssl.TLSVersion.TLSv1_2
    server.set_ciphers("AES128-SHA")
    client = smtp_client_context(verified=True)
    ca.configure_trust(client)
    async with (
        FakeMx(Script(tls=server)) as mx,
        DeliveryHarness(network=network_context(verified_tls=client)) as harness,
    ):
        set_rules(harness.control, "routes", route("old", mx.port, security="verified"))
        await harness.deliver(outbox_json(route="old"))
        assert harness.result("success")["cipher"]["name"] == "AES128-SHA"


async def test_oauth2_token_is_never_sent_to_unverified_server(provider: ProviderSink) -> None:
    harness = world_for(provider, smarthost_security="optional", **oauth2(provider.tokens))
    untrusting = network_context(verified_tls=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    async with DeliveryHarness(options=harness.options, network=untrusting) as harness:
        await harness.deliver(outbox_json())
        assert (harness.result("retry")["state"], provider.logins) == ("starttls", 0)


async def test_rejected_oauth2_token_is_refreshed_once_before_route_pauses(
    provider: ProviderSink, tokens: TokenServer
) -> None:
    async with world_for(provider, **oauth2(tokens)) as harness:
        await harness.deliver(outbox_json())
        tokens.revoke()
        await harness.deliver(outbox_json())
        assert (len(provider.mail), len(tokens.requests)) == (2, 2)
        tokens.revoke()
        tokens.response = 200, b'{"access_token": "lacks-the-permission"}'
        await harness.deliver(outbox_json())
        await harness.deliver(outbox_json())
        assert (harness.result("retry")["code"], len(tokens.requests)) == (535, 3)
        assert harness.lines.of("delivery.route_paused")


@pytest.mark.parametrize(
    ("response", "is_paused"),
    [((503, b"down"), False), ((200, b"[]"), False), ((200, b'{"access_token": "a\\r\\nb"}'), False), (None, True)],
)
async def test_mail_is_deferred_when_token_endpoint_fails(
    provider: ProviderSink, response: Any, is_paused: bool
) -> None:
    """Only rejected client credentials also pause the route."""
    tokens = provider.tokens
    async with world_for(provider, **oauth2(tokens)) as harness:
        tokens.response, tokens.client_secret = response, "rotated"
        await harness.deliver(outbox_json())
        assert (harness.result("retry")["state"], provider.logins) == ("auth", 0)
        assert harness.lines.of("delivery.token_failed")
        assert bool(harness.lines.of("delivery.route_paused")) == is_paused
        assert "my-client-secret" not in repr((harness.lines.records, harness.queues.stored, harness.control.unsaved))


async def test_oauth2_token_file_is_reread_after_rotation(
    provider: ProviderSink, tokens: TokenServer, tmp_path: Any
) -> None:
    path = tmp_path / "token"
    async with world_for(provider, smarthost_oauth2_token_file=str(path)) as harness:
        await harness.deliver(outbox_json())
        assert harness.result("retry")["state"] == "auth"
        for template in ("%s\n", '{"access_token": "%s"}', '{"token": "%s"}'):
            tokens.revoke()
            path.write_text(template % tokens.issue())
            await harness.deliver(outbox_json())
        assert (len(provider.mail), tokens.rejected) == (3, 0)


async def test_oauth2_token_is_refreshed_early_and_reused_during_endpoint_outage(tokens: TokenServer) -> None:
    now, changes = 0.0, list[TokenError | None]()
    login = OAuth2Login(
        user=USER, token_url=tokens.url, client_secret=tokens.client_secret, refresh_token=tokens.refresh_token
    )
    source = TokenSource(login, now=lambda: now, on_change=changes.append)
    (first,) = set(await asyncio.gather(*(source.get() for _ in range(5))))
    now, tokens.response = 3500, (500, b"")
    assert await source.get() == await source.get() == first
    assert len(tokens.requests) == 2
    now = 3600
    with pytest.raises(TokenError):
        await source.get()
    now += RETRY_S
    tokens.response = 200, json.dumps({"access_token": "new", "expires_in": "10", "refresh_token": "next"}).encode()
    assert await source.get() == "new"
    now += 6
    await source.get()
    assert tokens.requests[-1]["refresh_token"] == "next"
    assert [error is None for error in changes] == [False, True]


async def test_doctor_reports_route_with_missing_fallback_and_bad_password(provider: ProviderSink) -> None:
    broken = route("shop", provider.server_address[1], username=USER, password="old-password", fallback="gone")
    settings = load(path="/dev/null", environ={}, overrides=())
    findings = [each async for each in check_routes(settings, {"routes": [broken]})]
    assert [each.severity for each in findings] == [WARNING, ERROR]
    assert "535" in findings[1].text
