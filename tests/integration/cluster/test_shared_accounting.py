"""Two relays with consoles, on one PostgreSQL behind PgBouncer, share keys, quotas and failed logins."""

from __future__ import annotations

import contextlib
import json
import smtplib
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
import trustme

from mtaq.model.times import utc_now
from mtaq.rules.database import Database
from mtaq.rules.types.sender import SenderPermission
from mtaq.rules.types.token import ApiToken, hash_token
from tests.integration.smtpauth.test_sender_permissions import Site
from tests.support.instance import Relay, Sink, free_port, wait_until
from tests.support.pgbouncer import running_pgbouncer

pytestmark = pytest.mark.peers("pgbouncer")

MAIL = {"envelope": "ada@example.com", "recipient": "to@example.net", "mime": {"text": "x"}}


@pytest.fixture(scope="module")
def sites(tmp_path_factory, postgresql):
    directory, now = tmp_path_factory.mktemp("accounting"), utc_now()
    pem = directory / "server.pem"
    trustme.CA().issue_cert("relay.test").private_key_and_cert_chain_pem.write_to_path(str(pem))
    rules = [
        SenderPermission(user="limited", per_day=3, created_at=now),
        SenderPermission(token="metered", per_day=3, created_at=now),
        *(
            ApiToken(name=name, scopes=("inject",), sha256=hash_token(f"mtaq_{name}"), created_at=now)
            for name in ("free", "metered")
        ),
    ]
    with running_pgbouncer(postgresql.create_database()) as address, contextlib.ExitStack() as stack:
        with contextlib.closing(Database(address)) as database:
            database.put(rules, now=now)
        sink = Sink(directory)
        relays = [
            Relay(
                directory, f"embedded://{directory / name / 'queue'}", name=name, server_id=name,
                data_directory=directory / name, run_directory=directory / f"{name}-run", database_address=address,
                smtp_certificate=pem, smtp_key=pem, smtp_auth="hardcoded://free:secret,limited:secret,stale:new",
                smtp_auth_failures=2, rabbitmq_inbox="outbox", smarthost="127.0.0.1", smarthost_port=sink.port,
                www_port=free_port(), www_auth="hardcoded://admin:secret",
            )
            for name in "ab"
        ]  # fmt: skip
        for program in (sink, *relays):
            stack.callback(program.cleanup)
            program.start()
        started = [Site(relay, sink) for relay in relays]
        for site in started:
            site.relay.wait_ready()
            wait_until(lambda site=site: site.inject("free", MAIL, "?dry_run=true") in (200, 202), "the API")
        yield started
        for relay in relays:
            assert relay.stop() == 0
            assert relay.events("bug") == relay.events("cluster.statement_failed") == []


def post(site, path, body, headers=None):
    request = urllib.request.Request(f"http://127.0.0.1:{site.relay.options['www-port']}{path}", body, headers or {})
    try:
        with urllib.request.urlopen(request, timeout=60) as response:
            return response.status, response.read()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read()


def test_idempotency_key_is_enforced_across_hosts(sites):
    for site in sites:
        assert site.send("free", "x-mq-idempotency-key: invoice\nSubject: keyed") == 250
    wait_until(lambda: any(site.relay.events("delivery.failed") for site in sites), "the duplicate to fail")
    sent = wait_until(lambda: [each for each in sites[0].sink.contents() if b"keyed" in each], "the original")
    assert len(sent) == 1


def test_api_request_with_same_idempotency_key_gets_same_response_from_other_host(sites):
    headers = {"Content-Type": "application/json", "Authorization": "Bearer mtaq_free", "Idempotency-Key": "a"}
    first, second = (post(site, "/api/v1/inject", json.dumps(MAIL).encode(), headers) for site in sites)
    assert first[0] == 202
    assert second == first


def test_sender_quotas_and_usage_are_shared_across_hosts(sites):
    a, b = sites
    assert [site.send("limited", "Subject: counted") for site in (a, b, a)] == [250] * 3
    with b.session("limited") as client:
        client.mail("ada@example.com")
        assert client.rcpt("to@example.net")[0] == 450
    assert [site.inject("metered", MAIL) for site in (a, b, a, b)] == [202, 202, 202, 429]
    usage = json.loads(b.command("usage", "--json").stdout)
    assert {row["account"]: row["last-day"] for row in usage} == {"token metered": 3, "user limited": 3}


def test_failed_login_limits_are_shared_across_hosts(sites):
    def log_in(site):
        with smtplib.SMTP("127.0.0.1", site.relay.port, timeout=60) as client:
            client.starttls()
            client.ehlo()
            return client.docmd("AUTH", "PLAIN AHN0YWxlAG9sZA==")[0]  # stale, old

    assert [log_in(site) for site in sites] == [535, 421]
    with ThreadPoolExecutor(10) as pool:
        statuses = list(pool.map(lambda site: post(site, "/login", b"user=admin&password=x")[0], sites * 5))
    assert statuses == [401] * 10
    assert [post(site, "/login", b"user=admin&password=secret")[0] for site in sites] == [429, 429]
