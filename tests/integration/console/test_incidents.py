"""Incidents with 20 messages: the dashboard, doctor, status and the metrics name the same cause, and then clear.

The SMTP server, the delivery service and the console run as separate programs, as they do in Docker Compose.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import shutil
import signal
import smtplib
import sqlite3
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from mtaq.admin.diagnostics.health.scripts import MAX_INBOX_AGE_S
from tests.support.cli import run_cli
from tests.support.dns_server import DnsServer
from tests.support.dns_thread import running_dns
from tests.support.instance import ROOT, Program, Relay, Sink, free_port, wait_until
from tests.support.rabbitmq import managed_node, running_node
from tests.support.waiting import MAX_WAIT_S

MESSAGES = 20
ZONES: dict[str, Any] = {"relay.test": {"A": ["127.0.0.1"]}, "mx.test": {"A": ["127.0.0.1"]}}


class Installation:
    """A relay, its script and console, a DNS server and a remote server."""

    def __init__(self, directory: Path, data: Path, dns: DnsServer, address: str = "", **options: object) -> None:
        self.directory, self.data, self.dns = directory, data, dns
        self.address = address or f"embedded://{data / 'queue'}"
        self.sink = Sink(directory, "--rule", "certificate: self-signed", "--rule", "login: ada:secret", keep=False)
        self.www_port = free_port()
        self.receive = Relay(
            directory, self.address, command="receive", data_directory=data, dns_nameserver=f"127.0.0.1:{dns.port}",
            smtp_default_ips="127.0.0.1", delivery_port=self.sink.port, delivery_allow_private="true",
            storage_address=f"dir://{directory / 'store'}", storage_threshold="1KB", **options,
        )  # fmt: skip
        self.config = ("--config", str(self.receive.configuration))
        self.deliver = Program(directory, "deliver", "deliver", *self.config, f"--metrics-port={free_port()}")
        self.console = Program(directory, "console", "console", *self.config, f"--www-port={self.www_port}")
        self.script: subprocess.Popen[bytes] | None = None
        self.sent = 0
        self._domains = (f"d{number}.test" for number in itertools.count())

    def start_script(self, source: str = "") -> None:
        """Start the example script, or the given one."""
        command = [sys.executable, "-m", "mtaq.examples.inbox_to_outbox", "--address", self.address]
        if source:
            command = [sys.executable, "-c", source, self.address, str(self.directory)]
        with (self.directory / "script.log").open("ab") as log:
            self.script = subprocess.Popen(command, cwd=ROOT, stdout=log, stderr=log, stdin=subprocess.DEVNULL)

    def stop_script(self) -> None:
        """Stop the consumer script."""
        if self.script is not None:
            self.script.terminate()
            self.script.wait(MAX_WAIT_S)

    def send(self, *, resolvable: bool = True, size_bytes: int = 10) -> str:
        """Send the messages to a new domain, and return the domain."""
        domain = next(self._domains)
        self.dns.zones = {**self.dns.zones, domain: {"MX": [[10, "mx.test"]]} if resolvable else "SERVFAIL"}
        content = "Subject: hello\r\n\r\n" + "12345678\r\n" * (size_bytes // 10)
        with smtplib.SMTP("127.0.0.1", self.receive.port, timeout=MAX_WAIT_S) as client:
            for number in range(MESSAGES):
                client.sendmail("ada@relay.test", [f"user{number}@{domain}"], content)
        self.sent += MESSAGES
        return domain

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a command."""
        return run_cli(*arguments, *self.config)

    def configure(self, **options: object) -> None:
        """Change or, with ``None``, remove options, and reload."""
        merged = self.receive.options | {key.replace("_", "-"): value for key, value in options.items()}
        self.receive.options = {key: value for key, value in merged.items() if value is not None}
        self.receive.write_configuration()
        assert self.run("reload").returncode == 0

    def api(self, path: str) -> Any:
        """Query the console."""
        return json.loads(fetch(self.www_port, f"api/v1/{path}"))

    def status(self) -> dict[str, Any]:
        """Run ``mtaq status``."""
        return dict(json.loads(self.run("status", "--json").stdout))

    def metrics(self) -> str:
        """Scrape ``metrics-port``."""
        return fetch(self.receive.metrics_port, "metrics")

    def expect(self, rule: str, *, cause: str, step: str, messages: int = 0) -> None:
        """Wait for an error whose title matches *cause* and whose fix matches *step*, in all four places."""

        def find_alert() -> Any:
            dashboard = self.api("now")
            first = next(iter(dashboard["concerns"]), {})
            is_shown = re.fullmatch(rule, first.get("rule", "")) and first["severity"] == "error"
            return is_shown and first["messages"] == messages and (first, dashboard["headline"])

        alert, headline = poll(find_alert, f"{rule} on the dashboard")
        assert re.search(cause, headline["text"], re.IGNORECASE)
        assert re.search(step, headline["more"], re.IGNORECASE)
        assert headline["tone"] == "lost"
        doctor = self.run("doctor", "--json")
        assert doctor.returncode == 1
        findings = [row for row in json.loads(doctor.stdout) if row["text"].startswith(alert["title"])]
        assert [row["mark"] for row in findings] == ["wrong"], doctor.stdout
        assert re.search(step, findings[0]["cure"], re.IGNORECASE)
        assert self.status()["problems"][0]["rule"] == alert["rule"]
        poll(lambda: f'mtaq_concerns{{rule="{alert["rule"].split()[0]}"}}' in self.metrics(), f"{rule} in the metrics")

    def expect_healthy(self) -> None:
        """Wait until all mail has arrived and no problem is reported."""
        poll(lambda: sum(len(note["forward-paths"]) for note in self.sink.notes()) == self.sent, "all mail")
        poll(lambda: self.api("now")["headline"]["tone"] == "gone", "the dashboard to clear")
        poll(lambda: (status := self.status())["ready"] and not status["problems"], "status to clear")
        poll(lambda: "mtaq_concerns{" not in self.metrics(), "the metrics to clear")
        doctor = self.run("doctor", "--json")
        assert doctor.returncode == 0, doctor.stdout
        assert [row["mark"] for row in json.loads(doctor.stdout) if row["topic"] == "mail flow"] == ["right"]


def fetch(port: int, path: str) -> str:
    """Return the body of a local page."""
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}", timeout=MAX_WAIT_S) as response:
        return str(response.read().decode())


def poll(condition: Any, what: str) -> Any:
    """Like ``wait_until``, for conditions that are expensive or need a server that is still starting."""

    def attempt() -> Any:
        with contextlib.suppress(OSError):
            if value := condition():
                return value
        time.sleep(0.4)
        return None

    return wait_until(attempt, what)


@contextlib.contextmanager
def running_installation(directory: Path, address: str = "", **options: object) -> Iterator[Installation]:
    """Run everything, with the data on a small file system if we may mount one."""
    data = directory / "data"
    data.mkdir()
    with contextlib.ExitStack() as stack:
        mount = ["mount", "-t", "tmpfs", "-o", "size=96m", "tmpfs", str(data)]
        if subprocess.run(mount, capture_output=True, check=False).returncode == 0:
            stack.callback(subprocess.run, ["umount", "--lazy", str(data)], check=True)
        site = Installation(directory, data, stack.enter_context(running_dns(ZONES)), address, **options)
        for program in (site.sink, site.receive, site.deliver, site.console):
            stack.callback(program.cleanup)
            program.start()
        site.receive.wait_ready()
        stack.callback(site.stop_script)
        site.start_script()
        site.expect_healthy()
        yield site


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    """A healthy installation; each test leaves it healthy."""
    with running_installation(tmp_path_factory.mktemp("incidents")) as installation:
        yield installation


def test_idle_relay_reports_no_problems_in_dashboard_status_or_metrics(site: Installation) -> None:
    assert site.api("now")["concerns"] == []
    assert site.run("status").returncode == 0
    for text in (site.metrics(), fetch(site.www_port, "metrics")):
        assert 'mtaq_health_problems{severity="error"} 0' in text
        series = [line.rpartition(" ")[0] for line in text.splitlines() if not line.startswith("#")]
        assert len(series) == len(set(series))


def test_global_pause_raises_health_alert_until_resumed(site: Installation) -> None:
    site.run("pause", "add", "--all")
    time.sleep(2)  # the documented delay until a rule is in effect
    site.send()
    site.expect("pauses", cause="paused", step="resume", messages=MESSAGES)
    assert site.run("status").returncode == 0
    site.run("resume", "--all")
    site.expect_healthy()


def test_blocked_outbound_port_raises_health_alert_until_fixed(site: Installation) -> None:
    site.sink.stop()
    site.send()
    site.expect("stuck connect", cause="connect", step=f"port {site.sink.port}", messages=MESSAGES)
    site.sink.start()
    site.run("flush", "--all")
    site.expect_healthy()


def test_dns_outage_raises_health_alert_until_fixed(site: Installation) -> None:
    domain = site.send(resolvable=False)
    site.expect("stuck dns", cause="DNS", step="dns-nameserver", messages=MESSAGES)
    site.dns.zones = {**site.dns.zones, domain: {"MX": [[10, "mx.test"]]}}
    poll(lambda: site.run("flush", "--all") and not site.status()["problems"], "the cached failure to expire")
    site.expect_healthy()


def test_wrong_smarthost_password_raises_health_alert_until_corrected(site: Installation) -> None:
    smarthost = {"smarthost": "127.0.0.1", "smarthost_port": site.sink.port, "smarthost_username": "ada"}
    site.configure(**smarthost, smarthost_password="outdated")
    site.send()
    site.expect("route default", cause="authentication", step="smarthost-password")
    values = {row["key"]: row["value"] for row in site.api("settings")["rows"]}
    assert values["smarthost-username"] == "ada"
    assert "outdated" not in values["smarthost-password"]
    site.configure(smarthost_password="secret")
    poll(lambda: site.run("flush", "--all") and not site.status()["problems"], "the route to resume")
    site.expect_healthy()
    site.configure(**dict.fromkeys(smarthost), smarthost_password=None)


def test_stopped_consumer_script_raises_health_alert_even_without_console(site: Installation) -> None:
    site.stop_script()
    site.send()
    site.expect("inbox", cause="script", step="start", messages=MESSAGES)
    site.console.stop()
    assert [problem["rule"] for problem in site.status()["problems"]] == ["inbox"]
    site.start_script()
    poll(lambda: not site.status()["problems"] and "mtaq_concerns{" not in site.metrics(), "the problem to clear")
    site.console.start()
    site.expect_healthy()


def test_stopped_or_hung_delivery_worker_raises_health_alert(site: Installation) -> None:
    site.deliver.stop()
    site.send()
    site.expect("outbox", cause="delivery worker", step="mtaq deliver", messages=MESSAGES)
    site.deliver.start()
    site.expect_healthy()
    pid = int(re.findall(r'"worker.started".*"pid":(\d+)', site.deliver.log.read_text())[-1])
    os.kill(pid, signal.SIGSTOP)
    try:
        poll(lambda: "worker deliver 1" in [each["rule"] for each in site.api("now")["concerns"]], "the hung worker")
        assert site.run("status").returncode == 69
    finally:
        os.kill(pid, signal.SIGCONT)
    site.expect_healthy()


def test_missing_message_store_raises_health_alert_until_restored(site: Installation) -> None:
    site.stop_script()
    site.send(size_bytes=5000)
    store = site.directory / "store"
    unmounted = store.rename(store.with_name("unmounted"))
    site.start_script()
    site.expect("away store.lost", cause="message store", step="storage-address")
    poll(lambda: site.api("now")["waiting"] == MESSAGES, "the messages to be parked")
    unmounted.rename(store)
    site.run("flush", "--all")
    site.expect_healthy()


def test_nearly_full_disk_raises_health_alert_while_mail_is_still_accepted(site: Installation) -> None:
    if not site.data.is_mount():
        pytest.skip("mounting a small disk is not permitted here")
    disk, filler = shutil.disk_usage(site.data), site.data / "filler"
    with filler.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, disk.free - int(disk.total * 0.155))
    site.send()
    site.expect("disk data-directory", cause="disk", step="free up")
    filler.unlink()
    site.expect_healthy()


def test_locked_embedded_queue_raises_health_alert_until_unlocked(site: Installation) -> None:
    site.stop_script()
    site.send()
    [path] = (site.data / "queue").glob("*.db")
    with contextlib.closing(sqlite3.connect(path, timeout=MAX_WAIT_S, isolation_level=None)) as database:
        database.execute("BEGIN IMMEDIATE")
        site.expect("away broker", cause="queue", step="rabbitmq-address")
    site.start_script()
    site.expect_healthy()


def test_per_site_statistics_are_restored_from_history_after_console_is_killed(site: Installation) -> None:
    site.send()
    site.expect_healthy()
    assert site.console.process is not None
    site.console.process.kill()
    site.console.wait()
    site.send()
    site.console.start()

    def is_exact() -> bool:
        sites = [site.api(f"sites/{row['site']}") for row in site.api("sites")["sites"]]
        replies = sum(reply["count"] for each in sites for reply in each["replies"] if reply["code"] == 250)
        has_sources = any(each["sources"] for each in sites)
        return has_sources and sum(each["hour"]["delivered"] for each in sites) == replies == site.sent

    poll(is_exact, "exact figures")


@pytest.mark.rabbitmq
def test_rabbitmq_outage_raises_health_alert_until_restarted(tmp_path: Path) -> None:
    with running_node() as node, running_installation(tmp_path, str(node.address)) as site:
        site.stop_script()
        site.send()
        node.ctl("stop_app")
        site.expect("away broker", cause="RabbitMQ", step="start")
        poll(lambda: site.api("now")["waiting"] is None, "the backlog to be unknown")
        node.ctl("start_app")
        site.start_script()
        site.expect_healthy()


#: Stores mail to "keep", dies on mail to "poison", and hangs or is slow while the file "hang" or "slow" exists.
FAULTY_SCRIPT = """
import asyncio, os, sys, time
from mtaq.client import connect

async def main():
    async with connect(sys.argv[1]) as queues:
        async for message in queues.consume("inbox"):
            async with message:
                while os.path.exists(sys.argv[2] + "/hang"):
                    await asyncio.sleep(0.1)
                if os.path.exists(sys.argv[2] + "/slow"):
                    time.sleep(4)
                if message.recipient.startswith("poison"):
                    os._exit(137)
                if not message.recipient.startswith("keep"):
                    message.forward("outbox")

asyncio.run(main())
"""
#: The same with a plain AMQP client, which reports nothing.
PLAIN_AMQP_SCRIPT = """
import asyncio, os, sys, aio_pika

async def main():
    channel = await (await aio_pika.connect(sys.argv[1])).channel()
    async for message in (await channel.get_queue("inbox")).iterator():
        while os.path.exists(sys.argv[2] + "/hang"):
            await asyncio.sleep(0.1)
        if os.path.exists(sys.argv[2] + "/slow"):
            await asyncio.sleep(4)
        if b"keep@" not in message.body:
            await channel.default_exchange.publish(aio_pika.Message(message.body), "outbox")
        await message.ack()

asyncio.run(main())
"""


@pytest.mark.parametrize(
    "broker", ["embedded", *(pytest.param(name, marks=pytest.mark.rabbitmq) for name in ("rabbitmq", "management"))]
)
@pytest.mark.starts_first
def test_hung_slow_or_crashing_consumer_script_raises_health_alert(
    request: pytest.FixtureRequest, tmp_path: Path, broker: str
) -> None:
    """The incidents share one test, because a script is reported only after a minute."""
    with contextlib.ExitStack() as stack:
        address, options = request.getfixturevalue("rabbitmq").address if broker == "rabbitmq" else "", {}
        if broker == "management":
            node, options["rabbitmq_management"] = stack.enter_context(managed_node())
            address = node.address
        site = stack.enter_context(running_installation(tmp_path, address, **options))
        site.stop_script()
        site.start_script(PLAIN_AMQP_SCRIPT if broker == "management" else FAULTY_SCRIPT)
        site.dns.zones = {**site.dns.zones, "one.test": {"MX": [[10, "mx.test"]]}}

        def send(mailbox: str) -> str:
            with smtplib.SMTP("127.0.0.1", site.receive.port, timeout=MAX_WAIT_S) as client:
                client.sendmail("ada@relay.test", [f"{mailbox}@one.test"], "Subject: hello\r\n\r\nHello\r\n")
            return poll(lambda: site.api(f"messages?query=to:{mailbox}@one.test")["rows"], "the message")[0]["id"]

        def status_of(id: str) -> str:
            return site.api(f"messages/{id}")["message"]["status"]

        def find_alert() -> Any:
            return next((each for each in site.api("now")["concerns"] if each["rule"] == "inbox"), None)

        kept_id = send("keep")
        poll(lambda: status_of(kept_id) == "consumed", "the stored message to be consumed")
        site.expect_healthy()

        (tmp_path / "hang").touch()
        oldest_id = send("first")
        site.sent += 1
        time.sleep(MAX_INBOX_AGE_S - 5)
        assert oldest_id in poll(find_alert, "the hung script")["text"]
        assert status_of(oldest_id) == "awaiting_script"
        assert [oldest_id in each["text"] for each in site.status()["problems"]] == [True]
        assert oldest_id in site.run("doctor").stdout
        # These come from samples that are taken at their own intervals.
        poll(lambda: 'mtaq_concerns{rule="inbox"} 1' in site.metrics(), "the alert metric")
        poll(lambda: "falling behind" in site.api("queues")["headline"]["text"], "the Queues page")
        poll(lambda: 'mtaq_queue_messages{queue="inbox"} 1' in site.metrics(), "the queue metric")

        site.send()
        poll(lambda: (find_alert() or {}).get("messages") == MESSAGES + 1, "unacknowledged mail to be counted")
        assert {each["name"]: each["amount"] for each in site.api("now")["line"]}["inbox"] == MESSAGES + 1
        time.sleep(MAX_INBOX_AGE_S - 20)
        (tmp_path / "hang").rename(tmp_path / "slow")
        poll(lambda: status_of(oldest_id) == "delivered", "the script to make progress")
        poll(lambda: (alert := find_alert()) and oldest_id not in alert["text"], "the slow script")
        (tmp_path / "slow").unlink()
        site.expect_healthy()

        site.stop_script()
        poison_id = send("poison")
        site.send()

        def run_script() -> bool:
            """Start the script, and return whether it survives until the poison message is dead-lettered."""
            site.start_script(FAULTY_SCRIPT)
            poll(lambda: site.script.poll() is not None or status_of(poison_id) == "dead_letter", "a crash")
            return site.script.poll() is None

        assert not run_script()
        poll(lambda: poison_id in (find_alert() or {}).get("text", ""), "the crashed script")
        assert any(run_script() for _ in range(10))
        poll(lambda: [each["rule"] for each in site.status()["problems"]] == ["dead"], "only the dead letter")
        assert site.run("queue", "purge", "dead", "--yes").returncode == 0
        site.expect_healthy()
