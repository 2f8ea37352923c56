"""Runs the services of docker-compose.yml, in trial mode, as plain processes.

Commands, environments and mounts come from the compose file. Each volume becomes a directory, and a path that no
volume covers is private to its container. Only ports and the broker's address are replaced.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import smtplib
import subprocess
import sys
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from mtaq.client.sync import connect
from tests.support import compose
from tests.support.instance import ROOT, free_port, wait_until
from tests.support.waiting import MAX_WAIT_S

SERVICES = compose.load(ROOT / "docker-compose.yml", ROOT / "docker/compose.trial.yml")["services"]
CONTAINERS = ("receive", "deliver", "deliver-2", "console", "consumer")
_CONTAINER_PATH = re.compile(r"/(?:var/lib/mtaq-trial|var/lib/mtaq|run/mtaq|run/secrets|etc/mtaq|mnt/receive)")


class Project:
    """The equivalent of ``docker compose up --scale deliver=2``, delivering to a sink."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.sink_port = free_port()
        self.smtp_port, self.console_port = free_port(), free_port()
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._metrics_ports = {name: free_port() for name in ("setup", "sink", *CONTAINERS)}
        shutil.copytree(ROOT / "docker", directory / "docker")
        for path in (directory / "docker/secrets").iterdir():
            path.chmod(0o644)  # whatever the umask of the checkout
        (directory / "docker/secrets/rabbitmq-address").write_text(f"embedded://{directory}/queue")
        config = directory / "docker/mtaq.conf"
        config.write_text(self.translate("receive", config.read_text()))

    def translate(self, container: str, text: str) -> str:
        """Replace the container paths in *text* with the directories that stand in for them."""
        volumes = [volume.split(":") for volume in SERVICES[container.partition("-")[0]]["volumes"]]
        mounts = {target: source for source, target, *_ in volumes} | {"/run/secrets": "docker/secrets"}

        def resolve(match: re.Match[str]) -> str:
            path = self.directory / mounts.get(match[0], f"private-{container}{match[0]}")
            path.mkdir(parents=True, exist_ok=True)
            return str(path)

        return _CONTAINER_PATH.sub(resolve, text)

    def environment(self, container: str) -> dict[str, str]:
        """Return the environment of a container."""
        variables = SERVICES[container.partition("-")[0]].get("environment", {}) | {
            "MTAQ_DATA_DIRECTORY": "/var/lib/mtaq",
            "MTAQ_RUN_DIRECTORY": "/run/mtaq",
            "MTAQ_METRICS_PORT": self._metrics_ports[container],
            "MTAQ_SMTP_IP": "127.0.0.1",
            "MTAQ_SMTP_PORT": self.smtp_port,
            "MTAQ_WWW_IP": "127.0.0.1",
            "MTAQ_WWW_PORT": self.console_port,
            "MTAQ_SMTP_SINK_ADDRESS": "127.0.0.1",
            "MTAQ_SMTP_SINK_PORT": self.sink_port,
            "MTAQ_SMTP_THREADS": 1,
        }
        return os.environ | {name: self.translate(container, str(value)) for name, value in variables.items()}

    def start(self, container: str) -> subprocess.Popen[bytes]:
        """Start a container's command."""
        service = SERVICES[container.partition("-")[0]]
        _python, *arguments = *service.get("entrypoint", ["python", "-m", "mtaq"]), *service.get("command", [])
        arguments = [argument.replace("0.0.0.0:2526", f"127.0.0.1:{self.sink_port}") for argument in arguments]
        command = [sys.executable, *(self.translate(container, argument) for argument in arguments)]
        self.processes[container] = subprocess.Popen(command, env=self.environment(container), cwd=ROOT)
        return self.processes[container]

    def up(self) -> None:
        """Start everything, and wait for the health checks."""
        assert self.start("setup").wait(MAX_WAIT_S) == 0
        for container in ("sink", "receive", "deliver", "deliver-2", "console"):
            self.start(container)
        for container in ("receive", "deliver", "deliver-2"):
            wait_until(lambda name=container: self.exec(name, "health", check=False).returncode == 0, container)
        wait_until((self.directory / "run/console.sock").exists, "the console")
        self.start("consumer")

    def down(self) -> None:
        """Stop everything. The run volume is a tmpfs, so its files are lost."""
        for process in self.processes.values():
            process.terminate()
        for process in self.processes.values():
            process.wait(MAX_WAIT_S)
        shutil.rmtree(self.directory / "run")

    def exec(self, container: str, command: str, *, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run an mtaq command in a container."""
        result = subprocess.run(
            [sys.executable, "-m", "mtaq", *command.split()],
            env=self.environment(container), cwd=ROOT, capture_output=True, text=True, timeout=MAX_WAIT_S,
        )  # fmt: skip
        assert not check or result.returncode == 0, result.stderr
        return result

    def edit(self, name: str, old: str, new: str) -> None:
        """Edit a file in the docker directory."""
        path = self.directory / "docker" / name
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new))

    def send(self, recipient: str, body: bytes = b"hello\r\n") -> None:
        """Submit a message over SMTP."""
        with smtplib.SMTP("127.0.0.1", self.smtp_port, "client.test", timeout=MAX_WAIT_S) as client:
            client.sendmail(
                "ada@example.org", recipient, f"From: ada@example.org\r\nTo: {recipient}\r\n\r\n".encode() + body
            )

    def wait_for_mail(self, text: str) -> bytes:
        """Return the first message at the sink that contains *text*."""
        return wait_until(lambda: [mail for mail in self.list_mail() if text.encode() in mail], text)[0]

    def list_mail(self) -> list[bytes]:
        """Return the messages at the sink."""
        return [path.read_bytes() for path in self.directory.glob("trial/new/*")]

    def log_in(self):
        """Log in to the console with the generated password, and return a function that requests a path."""
        browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())

        def request(path: str, form: bytes | None = None) -> str:
            with browser.open(f"http://127.0.0.1:{self.console_port}{path}", form, MAX_WAIT_S) as response:
                return response.read().decode()

        password = (self.directory / "deliver/console-password").read_text().strip()
        request("/login", urllib.parse.urlencode({"user": "admin", "password": password}).encode())
        return request

    def count_events(self, event: str, text: str) -> int:
        """Count the history records of *event* that contain *text*."""
        lines = [
            line for path in self.directory.glob("deliver/history/*.jsonl") for line in path.read_bytes().splitlines()
        ]
        return sum(f'"{event}"'.encode() in line and text.encode() in line for line in lines)


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Project]:
    """A running project with rules that were added in different containers, and an edited script."""
    project = Project(tmp_path_factory.mktemp("compose"))
    try:
        project.exec("receive", "suppress add suppressed@example.com")
        project.exec("console", "dkim generate example.org s1")
        project.exec("consumer", "force-error add unknown.example --code 550 --text unknown")
        project.exec("receive", "throttle add --domain slow.example --messages 1/h")
        project.exec("receive", "local add *@app.example")
        project.exec("receive", "pause add --domain paused.example")
        project.edit("consumer.py", '# message["headers"]', 'message["headers"]')
        project.edit("consumer.py", '"yes"', "str(len(message.content))")
        project.up()
        yield project
    finally:
        project.down()


def test_large_message_passes_through_consumer_container_and_is_dkim_signed(project: Project) -> None:
    """The content goes through the shared store, and the key comes from the shared database."""
    body = (b"x" * 76 + b"\r\n") * 20_000
    project.send("large@example.com", body)
    mail = project.wait_for_mail("large@example.com")
    assert mail.endswith(body)
    assert b"DKIM-Signature:" in mail
    assert int(re.findall(rb"X-Passed-On: (\d+)", mail)[0]) > len(body)  # the script read it from the store
    assert any(path.stat().st_size > len(body) for path in (project.directory / "deliver/store").rglob("*"))


def test_suppression_added_in_receive_container_applies_in_deliver_container(project: Project) -> None:
    project.send("suppressed@example.com")
    wait_until(lambda: project.count_events("delivery.failed", "suppressed@example.com"), "the failure")


def test_trusted_sender_gets_bounce_when_services_run_in_separate_containers(project: Project) -> None:
    project.send("nobody@unknown.example")
    assert b"report-type=delivery-status" in project.wait_for_mail("nobody@unknown.example")


def test_untrusted_sender_gets_no_bounce_when_services_run_in_separate_containers(project):
    with connect(f"embedded://{project.directory}/queue") as queues:
        for name, is_trusted in (("forged", False), ("genuine", True)):
            message = {
                "envelope": f"{name}@example.org",
                "recipient": f"{name}@unknown.example",
                "mime": "To: a\r\n\r\n",
            }
            queues.publish("outbox", message | {"connection": {"trusted": is_trusted}})
            wait_until(lambda name=name: project.count_events("delivery.failed", f"{name}@unknown"), "the failure")
    project.wait_for_mail("genuine@unknown.example")
    assert not any(b"forged@" in mail for mail in project.list_mail())


def test_scaled_deliver_containers_share_one_rate_limit(project: Project) -> None:
    workers = json.loads(project.exec("console", "status").stdout.splitlines()[-1])["workers"]
    assert sorted(worker["number"] for worker in workers if worker["role"] == "deliver") == [1, 2]
    for number in range(10):
        project.send(f"user{number}@slow.example")
    wait_until(lambda: project.count_events("delivery.parked", "@slow.example") >= 9, "the throttle")
    assert wait_until(lambda: project.count_events("delivery.delivered", "@slow.example"), "a delivery") == 1


def test_reload_command_reaches_every_container_and_names_keys_that_need_restart(project: Project) -> None:
    project.edit("mtaq.conf", "relay.example.org", "edited.example.org\nsmtp-connections: 77")
    assert project.exec("consumer", "reload").stderr.count("smtp-connections") == 3
    with smtplib.SMTP("127.0.0.1", project.smtp_port, "client.test") as client:
        assert b"edited.example.org" in client.ehlo()[1]


def test_reload_command_fails_if_a_worker_cannot_import_configured_hook(project: Project) -> None:
    hook = "smtp-hook: python://no_such_module:check\n"
    project.edit("mtaq.conf", "server-id:", f"{hook}server-id:")
    result = project.exec("deliver", "reload", check=False)
    project.edit("mtaq.conf", hook, "")
    assert result.returncode == os.EX_CONFIG
    assert "receive keeps" in result.stderr


def test_console_container_shows_messages_and_merged_metrics_of_all_containers(project: Project) -> None:
    project.send("traced@example.com")
    request = project.log_in()
    for event in ("message.accepted", "delivery.delivered"):
        wait_until(lambda event=event: project.count_events(event, "traced@example.com"), event)
    wait_until(lambda: "traced@example.com" in request("/api/v1/messages"), "the console's index")
    series = [line.rpartition(" ")[0] for line in request("/metrics").splitlines() if not line.startswith("#")]
    assert any(name.startswith("mtaq_delivery") for name in series)
    assert len(series) == len(set(series))


def test_mail_for_local_address_goes_to_local_queue(project):
    project.send("support@app.example")
    wait_until(lambda: "support@app.example" in project.exec("console", "queue peek local").stdout, "the local queue")


@pytest.mark.parametrize(("domain", "status"), [("example.com", "delivered"), ("paused.example", "held")])
def test_console_shows_content_of_mail_delivered_in_trial_mode_and_of_queued_large_mail(project, domain, status):
    project.send(f"reader@{domain}", b"https://example.org/reset\r\n" + (b"x" * 76 + b"\r\n") * 20_000)
    request = project.log_in()

    def find_messages():
        rows = json.loads(request(f"/api/v1/messages?query=to:reader@{domain}"))["rows"]
        return [(row["id"], row["copy_id"]) for row in rows if row["status"] == status]

    [(id, copy_id)] = wait_until(find_messages, f"the message to be {status}")
    assert f"/messages/{copy_id}/content" in request(f"/messages/{id}")
    page = request(f"/messages/{copy_id}/content")
    assert "https://example.org/reset" in page
    assert "Trial mode" in page


def test_upgrade_merges_old_receive_volume_into_shared_volume_once(tmp_path: Path) -> None:
    """Nothing is lost, and in a conflict the rule that was in effect wins."""
    project = Project(tmp_path)
    for volume in ("receive", "deliver"):
        (tmp_path / volume / "history").mkdir(parents=True)
        (tmp_path / volume / "history" / volume).write_text(volume)
        (tmp_path / volume / "both").write_text(volume)
        for command in (
            f"suppress add {volume}@example.com both@example.com --reason from-{volume}",
            f"block add 192.0.2.1 --reason from-{volume}",
            f"dkim generate {volume}.example s1",
            "dkim generate both.example s1",
        ):
            project.exec(volume, f"{command} --data-directory={tmp_path / volume}")
    key = project.exec("deliver", "dkim reveal s1._domainkey.both.example").stdout
    old_database = (tmp_path / "receive/mtaq.db").read_bytes()

    assert project.start("setup").wait(MAX_WAIT_S) == 0

    suppressions = project.exec("console", "suppress list").stdout
    assert (suppressions.count("from-receive"), suppressions.count("from-deliver")) == (1, 2)
    assert "from-receive" in project.exec("console", "block list").stdout
    assert len(json.loads(project.exec("console", "dkim list --json").stdout)) == 3
    assert project.exec("console", "dkim reveal s1._domainkey.both.example").stdout == key
    assert (tmp_path / "deliver/history/receive").read_text() == "receive"
    assert (tmp_path / "deliver/both").read_text() == "deliver"
    assert (tmp_path / "receive/mtaq.db").read_bytes() == old_database

    password = (tmp_path / "deliver/console-password").read_text()
    project.exec("console", "suppress remove receive@example.com")
    assert project.start("setup").wait(MAX_WAIT_S) == 0
    assert "from-receive" not in project.exec("console", "suppress list").stdout
    assert (tmp_path / "deliver/console-password").read_text() == password
