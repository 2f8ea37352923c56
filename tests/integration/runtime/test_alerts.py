"""Each kind of trouble produces one alert and one recovery notice at a webhook, without a console or a command.

The SMTP server and the delivery service are separate programs, and only the former has a certificate.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import smtplib
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import httpx
import pytest
import trustme

from mtaq.admin.alerts.tracker import CONFIRM_INTERVALS
from mtaq.client.sync import connect
from mtaq.storage import catalogue
from tests.support.cli import run_cli
from tests.support.dns_thread import running_dns
from tests.support.instance import Program, Relay, Sink, free_port, wait_until
from tests.support.rabbitmq import running_node
from tests.support.waiting import MAX_WAIT_S
from tests.support.webhook import Webhook

ZONES = {"mx.test": {"A": ["127.0.0.1"]}}


class Installation:
    """A relay that assesses its health every second, and the servers around it."""

    def __init__(self, stack: contextlib.ExitStack, directory: Path, address: str = "") -> None:
        self.directory, self.address = directory, address or f"embedded://{directory / 'data/queue'}"
        self.webhook, self.dns = stack.enter_context(Webhook()), stack.enter_context(running_dns(ZONES))
        self.sink = Sink(directory, "--rule", "rcpt to=gone*: 550 5.1.1 no such user", keep=False)
        options = {
            "rabbitmq_inbox": "outbox", "alert_interval": 1, "smtp_extract": "true",
            "dns_nameserver": f"127.0.0.1:{self.dns.port}", "delivery_port": self.sink.port,
            "delivery_allow_private": "true", "smtp_default_ips": "127.0.0.1", "retry_interval": 3,
            "storage_address": f"dir://{directory / 'store'}", "alert_url": self.webhook.url,
        }  # fmt: skip
        self.receive = Relay(directory, self.address, command="receive", name="receive", **options)
        self.deliver = Relay(directory, self.address, command="deliver", name="deliver", **options)
        self.receive.environment = dict.fromkeys(("MTAQ_SMTP_CERTIFICATE", "MTAQ_SMTP_KEY"), f"{directory}/cert.pem")
        self.install_certificate(days=90)
        self._domains = (f"d{number}.test" for number in itertools.count())
        for program in (self.sink, self.receive, self.deliver):
            stack.callback(program.cleanup)
            program.start()
        self.receive.wait_ready()
        self.deliver.wait_ready()

    def install_certificate(self, *, days: int, name: str = "cert.pem") -> None:
        now = datetime.now(UTC)
        issued = trustme.CA().issue_cert("relay.test", not_before=now - timedelta(30), not_after=now + timedelta(days))
        issued.private_key_and_cert_chain_pem.write_to_path(self.directory / "new.pem")
        (self.directory / "new.pem").replace(self.directory / name)

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a command in the environment of the delivery service."""
        return run_cli(*arguments, "--config", str(self.deliver.configuration))

    def configure(self, **options: object) -> None:
        for relay in (self.receive, self.deliver):
            relay.options |= {key.replace("_", "-"): value for key, value in options.items()}
            relay.write_configuration()
        assert self.run("reload").returncode == 0

    def send(self, *mailboxes: str, header: str = "Subject: hello", zone: object = None) -> str:
        """Send a message to each mailbox at a new domain, and return the domain."""
        domain = next(self._domains)
        self.dns.zones = {**self.dns.zones, domain: zone or {"MX": [[10, "mx.test"]]}}
        with smtplib.SMTP("127.0.0.1", self.receive.port, timeout=MAX_WAIT_S) as client:
            for mailbox in mailboxes or [f"user{number}" for number in range(6)]:
                client.sendmail(f"ada@{domain}", [f"{mailbox}@{domain}"], f"{header}\r\n\r\nHello\r\n")
        return domain

    def logged(self, *names: str) -> list[dict[str, object]]:
        return [event for relay in (self.receive, self.deliver) for name in names for event in relay.events(name)]

    def get_status(self, port: int = 0, path: str = "status") -> int:
        with contextlib.suppress(httpx.TransportError):
            url = f"http://127.0.0.1:{port or self.deliver.metrics_port}/{path}"
            return httpx.get(url, timeout=MAX_WAIT_S, trust_env=False).status_code
        return 0

    def wait_for_assessments(self) -> None:
        """Wait until any further alert would have been raised, and all notifications have been sent."""
        path, times = self.directory / "instance" / catalogue.ALERTS, set()

        def is_settled() -> bool:
            state = json.loads(path.read_text()) if path.exists() else {"assessed_at": 0}
            times.add(state["assessed_at"])
            return len(times) > CONFIRM_INTERVALS + 2 and all(each["sent_to"] for each in state["notifications"])

        wait_until(is_settled, "several assessments")

    @contextlib.contextmanager
    def expect_incident(self, cause: str) -> Iterator[None]:
        """Wait for an alert that mentions *cause*; after the block has fixed it, expect only the recovery notice."""
        payloads = self.webhook.payloads
        wait_until(lambda: payloads, "the alert")
        assert self.get_status() == 503
        self.wait_for_assessments()
        yield
        wait_until(lambda: len(payloads) > 1, "the recovery notice")
        self.wait_for_assessments()
        received, payloads[:] = list(payloads), []
        assert [payload["type"] == "success" for payload in received] == [False, True], received
        assert all(cause in payload["title"] for payload in received), received
        assert self.get_status() == 200


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    """A healthy installation; each test leaves it healthy."""
    with contextlib.ExitStack() as stack:
        installation = Installation(stack, tmp_path_factory.mktemp("alerts"))
        yield installation
        for relay in (installation.receive, installation.deliver):
            assert "s3cr3t" not in relay.log.read_text()
            assert relay.events("bug") == []


def test_healthy_traffic_with_a_few_bounces_is_silent(site: Installation) -> None:
    site.send()
    site.send(*(f"gone{number}" for number in range(6)))
    wait_until(lambda: len(site.sink.notes()) >= 12 and len(site.logged("delivery.delivered")) == 12, "the bounces")
    site.wait_for_assessments()
    assert (site.webhook.attempts, site.logged("health.warning", "health.error")) == (0, [])
    assert (site.get_status(), site.run("status", "--strict").returncode) == (200, 0)


def test_dns_down(site: Installation) -> None:
    domain = site.send(zone="SERVFAIL")
    with site.expect_incident("DNS"):
        site.dns.zones = {**site.dns.zones, domain: {"MX": [[10, "mx.test"]]}}
    assert {event["check"] for event in site.logged("health.error")} == {"stuck dns"}
    assert len(site.logged("health.error")) == len(site.logged("health.resolved")) == 1


def test_smarthost_down(site: Installation) -> None:
    site.sink.stop()
    site.configure(smarthost=f"127.0.0.1:{site.sink.port}")
    site.send()
    with site.expect_incident("connect"):
        site.sink.start()
    site.configure(smarthost="")


def test_store_unavailable(site: Installation) -> None:
    unmounted = (site.directory / "store").rename(site.directory / "unmounted")
    with site.expect_incident("store"):
        unmounted.rename(site.directory / "store")


def test_dead_letter_is_reported_once_across_restarts_and_takeovers(site: Installation) -> None:
    with connect(site.address) as queues:
        queues.publish("outbox", {"recipient": ["invalid"]})
    with site.expect_incident("dead-letter"):
        statuses = [site.run("status", *flags).returncode for flags in ([], ["--strict"], ["--strict", "--json"])]
        assert (statuses, site.get_status(path="ready")) == ([0, 1, 1], 200)
        for relay in (site.receive, site.deliver):  # one of them runs the assessment
            assert relay.stop() == 0
            site.wait_for_assessments()
            relay.start()
            relay.wait_ready()
        assert site.run("queue", "purge", "dead", "--yes").returncode == 0


def test_certificate_expires_in_two_days_and_every_container_says_so(site: Installation) -> None:
    site.install_certificate(days=2)
    with site.expect_incident("cert.pem expires"):
        assert "cert.pem expires" in site.run("status").stdout.replace("\n  ", " ")
        assert "cert.pem expires" in site.run("doctor", "--json").stdout
        site.receive.stop()  # the certificate is out of sight, but not renewed
        site.wait_for_assessments()
        assert len(site.webhook.payloads) == 1
        site.install_certificate(days=90)
        site.receive.start()


def test_expired_certificate_installed_while_a_second_target_fails(site: Installation) -> None:
    """The second target is set in only one container, and later gets both notifications, in order."""
    with Webhook() as second:
        second.status = 500
        site.receive.options["alert-url"] = f"{site.webhook.url} {second.url}"
        site.configure()
        site.install_certificate(days=-1)
        with site.expect_incident("cert.pem expired"):
            site.install_certificate(days=90)
            wait_until(lambda: site.logged("alert.failed"), "the failure to be logged")
            second.status = 200
        wait_until(lambda: len(second.payloads) == 2, "the retries")
        assert [payload["type"] for payload in second.payloads] == ["failure", "success"]
        site.configure(alert_url=site.webhook.url)


def test_certificate_of_a_separate_console_is_reported(site: Installation) -> None:
    site.install_certificate(days=2, name="www.pem")
    port, path = free_port(), site.directory / "www.pem"
    console = Program(
        site.directory, "console", "console", "--config", str(site.deliver.configuration), f"--www-port={port}",
        f"--www-certificate={path}", f"--www-private-key={path}", "--www-auth=hardcoded://ann:secret",
    )  # fmt: skip
    console.start()
    try:
        with site.expect_incident("www.pem"):
            assert site.get_status(port) == 503
            site.install_certificate(days=90, name="www.pem")
            site.get_status(port, "login")  # an idle console polls less often
        assert site.get_status(port) == 200
    finally:
        console.cleanup()


@pytest.mark.peers("microsocks")
def test_proxy_down(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        site, port = Installation(stack, tmp_path), free_port()
        site.deliver.stop()
        assert site.run("source", "set", "192.0.2.21", "out.test", "--proxy", f"127.0.0.1:{port}").returncode == 0
        site.deliver.start()
        site.deliver.wait_ready()
        site.send(header="x-mq-ip: 192.0.2.21")
        with site.expect_incident(""):
            assert "SOCKS5" in site.webhook.payloads[0]["message"]
            proxy = stack.enter_context(subprocess.Popen(["microsocks", "-i", "127.0.0.1", "-p", str(port)]))
            stack.callback(proxy.kill)


def test_full_disk(tmp_path: Path) -> None:
    data = tmp_path / "data"
    data.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=96m", "tmpfs", data], check=False).returncode:
        pytest.skip("mounting a small disk is not permitted here")
    with contextlib.ExitStack() as stack:
        stack.callback(subprocess.run, ["umount", "--lazy", data], check=True)
        site = Installation(stack, tmp_path)
        with (data / "filler").open("wb", buffering=0) as file, pytest.raises(OSError, match="No space left"):
            file.writelines(itertools.repeat(bytes(65536)))  # the relay writes too, so the free space is not known
        with site.expect_incident("disk"):
            (data / "filler").unlink()


@pytest.mark.rabbitmq
def test_broker_disk_alarm_and_broker_down(tmp_path: Path) -> None:
    with running_node() as node, contextlib.ExitStack() as stack:
        site = Installation(stack, tmp_path, str(node.address))
        site.send()
        node.evaluate("rabbit_disk_monitor:set_disk_free_limit(1000000000000000).")
        with site.expect_incident("RabbitMQ"):
            node.evaluate("rabbit_disk_monitor:set_disk_free_limit(1000000).")
        node.ctl("stop_app")
        with site.expect_incident("RabbitMQ"):
            node.ctl("start_app")
