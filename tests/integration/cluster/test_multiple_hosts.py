"""Three hosts behave as one relay, with PostgreSQL behind a transaction-pooling PgBouncer.

Limits are asserted as upper bounds, which hold on a busy machine. With ``LONG``, at least 90% must also be used.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import smtplib
import time
from collections.abc import Iterator
from statistics import mean

import httpx
import pytest

from mtaq.broker import BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from tests.support.fake_mx import Script
from tests.support.hosts import DATABASE_IP, SUBNET, Cluster, Host, busiest_minute, message, running_hosts
from tests.support.instance import wait_until
from tests.support.pgbouncer import running_pgbouncer
from tests.support.postgresql import PostgresServer
from tests.support.rabbitmq import RabbitNode
from tests.support.waiting import MAX_WAIT_S, until

LONG = bool(os.environ.get("LONG"))
BURST = 5
CONNECTIONS = 3
LOGIN_FAILURES = 2
QUOTA = 4
WARM_UP_CAP = 5
DAY_S = 86400

pytestmark = pytest.mark.peers("pgbouncer", "ip")


@pytest.fixture(scope="module")
def cluster(
    tmp_path_factory: pytest.TempPathFactory, rabbitmq: RabbitNode, postgresql: PostgresServer
) -> Iterator[Cluster]:
    """The rules are added first, so that every process has them from the start."""
    with (
        running_pgbouncer(postgresql.create_database()) as database,
        running_hosts(
            tmp_path_factory.mktemp("hosts"), rabbitmq.address, database, names=(), delivery_idle=1,
            smtp_auth="hardcoded://app:secret,shop:secret,printer:secret", smtp_auth_plaintext_range=f"{SUBNET}.0/24",
            smtp_auth_failures=LOGIN_FAILURES, log_level="debug",
        ) as cluster,
    ):  # fmt: skip
        a, b, _ = map(cluster.add_host, "abc")
        a.options["www-port"] = a.www_port
        for rule in (
            f"throttle add --domain daily.example.com --messages 1/d --burst {BURST}",
            "throttle add --domain 60.example.com --messages 60",
            "throttle add --domain 3000.example.com --messages 3000",
            "throttle add --domain 600.example.com --messages 600 --connections 1",
            f"throttle add --domain narrow.example.com --connections {CONNECTIONS}",
            f"pool add bulk {b.ips[1]}",
            f"warm-up add --source {b.ips[1]} --domain warm.example.com --steps {WARM_UP_CAP}",
            f"sender add --user shop --per-day {QUOTA}",
        ):
            a.command(*rule.split()).check_returncode()
        cluster.start()
        yield cluster
        assert cluster.events("bug") == []


def recipients_at(site: str, count: int) -> list[str]:
    return [f"user{number}@{site}.example.com" for number in range(count)]


def outcomes(cluster: Cluster, event: str, site: str) -> list[str]:
    """Return the recipient of each *event* that was logged for *site*."""
    return [each["forward_path"] for each in cluster.events(event) if f"@{site}." in each.get("forward_path", "")]


@contextlib.contextmanager
def smtp_client(cluster: Cluster, host: Host) -> Iterator[smtplib.SMTP]:
    """Connect to the first IP of *host* from another machine."""
    with cluster.network.hub.entered():
        client = smtplib.SMTP(host.ips[0], host.port, "client.test", MAX_WAIT_S)
    with contextlib.closing(client):
        yield client


@contextlib.contextmanager
def slow_mx(cluster: Cluster) -> Iterator[None]:
    """Make each transaction take about 0.1 s, and count connections from zero."""
    wait_until(lambda: cluster.mx.open == 0, "idle connections to close")
    cluster.mx.peak_connections, cluster.mx.scripts = 0, [Script(byte_pause_s=0.001)]
    try:
        yield
    finally:
        cluster.mx.scripts = [Script()]


def test_throttle_limit_is_shared_across_hosts(cluster: Cluster) -> None:
    recipients = recipients_at("daily", 30)
    cluster.publish(*map(message, recipients))
    wait_until(lambda: outcomes(cluster, "delivery.delivered", "daily"), "the first message")
    assert cluster.wait_until_sent_or_parked(recipients) <= BURST


@pytest.mark.long
@pytest.mark.parametrize("per_minute", [60, 600, 3000])
def test_hosts_with_backlog_use_most_of_shared_rate_limit_without_exceeding_it(
    cluster: Cluster, per_minute: int
) -> None:
    """Needs a quiet machine: the scheduler allows for only a second of jitter between its count and the receiver's."""
    recipients = recipients_at(str(per_minute), per_minute * 3 // 2)
    cluster.publish(*map(message, recipients))
    mail = cluster.wait_for_mail(recipients)
    times = [copies[0].accepted_at for copies in mail.values()]
    busiest, average = busiest_minute(mail), (len(times) - 1) * 60 / (max(times) - min(times))
    print(f"\nlimit {per_minute}/min: {busiest} in the busiest minute, {average:.0f}/min on average")
    assert busiest <= per_minute
    assert average >= 0.9 * per_minute


def test_connection_limit_is_shared_across_hosts(cluster: Cluster) -> None:
    recipients = recipients_at("narrow", 600 if LONG else 30)
    samples = []

    def is_finished() -> bool:
        if len(cluster.mx.mail) > before:
            samples.append(cluster.mx.open)
        return len(cluster.mx.mail) >= before + len(recipients)

    with slow_mx(cluster):
        before = len(cluster.mx.mail)
        cluster.publish(*map(message, recipients))
        wait_until(is_finished, "all messages", 3 * MAX_WAIT_S)
    assert cluster.mx.peak_connections <= CONNECTIONS
    if LONG:
        print(
            f"\nlimit {CONNECTIONS} connections: {cluster.mx.peak_connections} at most, {mean(samples):.2f} on average"
        )
        assert mean(samples) >= 0.9 * CONNECTIONS


def test_messages_with_same_idempotency_key_are_sent_once_across_hosts(cluster: Cluster) -> None:
    recipients = recipients_at("keys", 10)
    cluster.publish(
        *(
            message(recipient, idempotency_key=f"order-{recipient}", message_id=f"{copy}-{number}")
            for number, recipient in enumerate(recipients)
            for copy in range(3)
        )
    )

    def results() -> list[str]:
        return outcomes(cluster, "delivery.delivered", "keys") + outcomes(cluster, "delivery.failed", "keys")

    wait_until(lambda: len(results()) >= 30, "30 results")
    assert [len(copies) for copies in cluster.wait_for_mail(recipients).values()] == [1] * 10


@pytest.mark.parametrize("selection", ["ips", "pool", "mapped"])
def test_mail_is_sent_by_the_host_that_owns_its_source_ip(cluster: Cluster, selection: str) -> None:
    """The hop to that host does not count as a delivery attempt."""
    owner, recipients = cluster.hosts[1], recipients_at(selection, 30)
    source_ip = owner.ips[0 if selection == "mapped" else 1]
    if selection == "mapped":
        cluster.add_domain("mapped.example.com")
        with smtp_client(cluster, owner) as client:
            client.login("app", "secret")
            for recipient in recipients:
                client.sendmail("ada@example.org", recipient, message(recipient)["mime"])
    else:
        properties = {"ips": [source_ip]} if selection == "ips" else {"pool": "bulk"}
        cluster.publish(*(message(recipient, **properties) for recipient in recipients))
    mail = cluster.wait_for_mail(recipients)
    assert [each.client_ip for copies in mail.values() for each in copies] == [source_ip] * 30
    wait_until(lambda: len(outcomes(cluster, "delivery.delivered", selection)) == 30, "the log")
    assert {each["attempt"] for each in owner.events("delivery.delivered") if each["forward_path"] in mail} == {1}


def test_ip_warm_up_quota_survives_loss_of_a_hosts_disk(cluster: Cluster) -> None:
    owner, recipients = cluster.hosts[1], recipients_at("warm", 4 * WARM_UP_CAP)
    first_day = time.time() // DAY_S

    def send(batch: list[str]) -> None:
        cluster.publish(*(message(recipient, pool="bulk") for recipient in batch))
        cluster.wait_until_sent_or_parked(batch)

    send(recipients[::2])
    assert owner.stop() == 0
    owner.discard_disk()
    owner.start()
    owner.wait_ready()
    send(recipients[1::2])
    days = time.time() // DAY_S - first_day + 1
    sent = wait_until(lambda: outcomes(cluster, "delivery.delivered", "warm"), "the first message")
    assert len(sent) <= days * WARM_UP_CAP


def test_sender_quota_is_shared_across_hosts(cluster: Cluster) -> None:
    accepted = 0
    for host, recipient in zip(itertools.cycle(cluster.hosts), recipients_at("quota", 3 * QUOTA)):
        with smtp_client(cluster, host) as client, contextlib.suppress(smtplib.SMTPException):
            client.login("shop", "secret")
            client.sendmail("ada@example.org", recipient, message(recipient)["mime"])
            accepted += 1
    assert 0 < accepted <= QUOTA
    assert accepted == QUOTA or not LONG


def test_failed_logins_are_counted_across_hosts(cluster: Cluster) -> None:
    """A host that has seen none of the failures rejects even the correct password."""

    def log_in(host: Host, password: str) -> int:
        with smtp_client(cluster, host) as client:
            client.ehlo()
            client.user, client.password = "printer", password
            try:
                return client.auth("PLAIN", client.auth_plain)[0]
            except smtplib.SMTPAuthenticationError as error:
                return error.smtp_code

    for host in cluster.hosts[:LOGIN_FAILURES]:
        assert log_in(host, "outdated") in (535, 421)
    wait_until(lambda: log_in(cluster.hosts[-1], "secret") == 421, "the lockout")


def test_message_history_of_all_hosts_is_visible_from_any_host(cluster: Cluster) -> None:
    recipients = recipients_at("history", 30)
    cluster.add_domain("history.example.com")
    for host, recipient in zip(itertools.cycle(cluster.hosts), recipients):
        with smtp_client(cluster, host) as client:
            client.login("app", "secret")
            client.sendmail("ada@example.org", recipient, message(recipient)["mime"])
    with httpx.Client(base_url=f"http://127.0.0.1:{cluster.hosts[0].www_port}", trust_env=False) as console:

        def delivered() -> list[str]:
            with contextlib.suppress(httpx.HTTPError):
                response = console.get("/api/v1/messages", params={"query": "to:@history.example.com"})
                rows = response.raise_for_status().json()["rows"]
                return sorted(row["recipient"] for row in rows if row["status"] == "delivered")
            return []

        wait_until(lambda: delivered() == sorted(recipients), "the console to list all 30 messages")
    without_console = cluster.hosts[2]
    wait_until(lambda: without_console.command("trace", recipients[0]).returncode == 0, "a trace from another host")


@pytest.mark.faults
def test_killing_a_host_duplicates_only_transactions_in_progress(cluster: Cluster) -> None:
    """The host dies with its disk, and with mail that it has sent but not acknowledged."""
    victim = cluster.hosts[2]
    recipients = [f"kill-{recipient}" for recipient in recipients_at("narrow", 1000 if LONG else 150)]
    enough = len(victim.events("delivery.delivered")) + 10
    with slow_mx(cluster):
        cluster.publish(*map(message, recipients))
        # The wait times out if the broker had given the victim too little mail, which only weakens the test.
        with victim.killed_before_acknowledging(), contextlib.suppress(AssertionError):
            wait_until(lambda: len(victim.events("delivery.delivered")) >= enough, "unacknowledged mail", 10)
    victim.discard_disk()
    victim.start()
    duplicates = cluster.wait_for_duplicates(recipients).total()
    print(f"\n{duplicates} duplicates of {len(recipients)}")
    # A connection can have one outcome waiting for its commit, and the next message in progress.
    assert duplicates <= 2 * CONNECTIONS or cluster.events("cluster.lost")
    victim.wait_ready()


async def test_host_cut_off_from_database_sends_quota_heartbeats_through_broker(
    cluster: Cluster, rabbitmq: RabbitNode
) -> None:
    """The heartbeats keep the host's share of each cluster-wide sender quota reserved."""
    host, bodies = cluster.hosts[1], []
    broker = open_broker(BrokerOptions(addresses=parse_addresses(rabbitmq.address)))
    await broker.start()
    try:
        broker.subscribe(host.options["cluster-exchange"], bodies.append)
        await until(lambda: bodies)
        with host.partitioned_from(DATABASE_IP):
            await until(lambda: b"lease quotas" in bodies)
    finally:
        await broker.close()
