"""A relay with its web console, a forwarding script, and MX hosts that accept, defer or reject mail."""

from __future__ import annotations

import contextlib
import json
import smtplib
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping
from email.message import EmailMessage
from email.policy import SMTP
from pathlib import Path
from types import MappingProxyType
from typing import Any
from urllib.parse import urlencode

from tests.support.dns_thread import running_dns
from tests.support.instance import ROOT, Relay, Sink, free_port, wait_until
from tests.support.queues import unique_name
from tests.support.waiting import MAX_WAIT_S

#: A cross-site scripting payload.
SCRIPT = "<img src=x onerror=document.title='taken'><script>document.title='taken'</script>"

#: Domain → its MX host, that host's IP address, and the sink rules that apply there.
HOSTS = {
    "example.com": ("mx1.example.com", "127.0.0.2", ()),
    "city.example": ("mail.city.example", "127.0.0.3", ("mail at=127.0.0.3 message=1 40%: outlook:rate",)),
    "school.example": ("mx.school.example", "127.0.0.4", ("rcpt at=127.0.0.4 to=info@*: gmail:quota",)),
    "clinic.example": (
        "in.clinic.example",
        "127.0.0.5",
        (
            "rcpt at=127.0.0.5 to=old@*: gmail:unknown",
            f"rcpt at=127.0.0.5 to=evil@*: 550 5.1.1 {SCRIPT}",
        ),
    ),
}


class ConsoleStack:
    """The relay and its MX hosts, with helpers to send mail and call the API.

    Attributes:
        url: The console's base URL.
        queues: Queue names by role.
    """

    def __init__(self, directory: Path, dns_port: int, address: str = "", **options: Any) -> None:
        """Use an embedded queue in *directory*, or uniquely named queues on the broker at *address*."""
        rules = [part for _, _, lines in HOSTS.values() for line in lines for part in ("--rule", line)]
        self.sink = Sink(directory, *rules)
        self.sink.arguments += ("--listen", f"127.0.0.2-5:{self.sink.port}")
        self.www_port = free_port()
        self.url = f"http://127.0.0.1:{self.www_port}"
        self.address = address or f"embedded://{directory / 'queue'}"
        self.queues = {
            name: unique_name(name) if address else name for name in ("inbox", "outbox", "results", "dead")
        }  # fmt: skip
        self.relay = Relay(
            directory, self.address, www_port=self.www_port, smtp_threads=1, server_id="relay1",
            delivery_port=self.sink.port, delivery_allow_private="true", dns_nameserver=f"127.0.0.1:{dns_port}",
            **{f"rabbitmq_{role}": name for role, name in self.queues.items()}, **options,
        )  # fmt: skip

    def send(
        self, *recipients: str, subject: str = "hello", sender: str = "ada@example.org", text: str = "",
        fields: Mapping[str, str] = MappingProxyType({}),
    ) -> None:  # fmt: skip
        """Send one message with the extra header *fields*, and assert that it is accepted."""
        mail = EmailMessage()
        mail["From"], mail["Subject"] = "ada@example.org", subject
        for name, value in fields.items():
            mail[name] = value
        mail.set_content(text or "It works.\n")
        with smtplib.SMTP("127.0.0.1", self.relay.port, timeout=MAX_WAIT_S) as client:
            client.ehlo()
            for command in (f"MAIL FROM:<{sender}>", *(f"RCPT TO:<{recipient}>" for recipient in recipients)):
                code, reply = client.docmd(command)
                assert code == 250, reply
            code, reply = client.data(mail.as_bytes(policy=SMTP))
            assert code == 250, reply

    def arrived(self, recipient: str) -> bool:
        return self.arrivals(recipient) > 0

    def arrivals(self, recipient: str) -> int:
        """Return how many messages the MX hosts have accepted for *recipient*."""
        return sum(recipient in note["forward-paths"] for note in self.sink.notes())

    def api_get(self, path: str, token: str = "") -> Any:
        """Return the JSON response to a GET request, authenticated with *token* if given."""
        return self._request(path, None, {"Authorization": f"Bearer {token}"} if token else {})

    def api_post(self, path: str, key: str = "", **values: Any) -> Any:
        """POST *values* with *key* as the Idempotency-Key, and return the JSON response."""
        headers = {"Content-Type": "application/json"} | ({"Idempotency-Key": key} if key else {})
        return self._request(path, json.dumps(values).encode(), headers)

    def _request(self, path: str, body: bytes | None, headers: dict[str, str]) -> Any:
        request = urllib.request.Request(f"{self.url}/api/v1/{path}", body, headers)
        with urllib.request.urlopen(request, timeout=MAX_WAIT_S) as response:
            return json.load(response)

    def accepts_token(self, token: str) -> bool:
        try:
            return bool(self.api_get("frame", token))
        except urllib.error.HTTPError:
            return False

    def waiting(self) -> int:
        """Return the number of deferred messages."""
        return sum(queue["messages"] or 0 for queue in self.api_get("queues")["queues"] if queue["role"] == "waiting")

    def save(self, group: str, **fields: str) -> None:
        """Create a rule by submitting the form on the page *group*."""
        body = urlencode(fields | {"do": "save"}).encode()
        with urllib.request.urlopen(f"{self.url}/{group}", body, timeout=MAX_WAIT_S) as response:
            assert response.status == 200

    def is_open(self) -> bool:
        """Return whether the console responds."""
        with contextlib.suppress(OSError), urllib.request.urlopen(self.url, timeout=20) as response:
            return bool(response.status == 200)
        return False

    def sees_all_processes(self) -> bool:
        """Return whether every worker reports to the console, which misses anything they counted earlier."""
        try:
            return bool(sum(instance["processes"] for instance in self.api_get("frame")["instances"]) >= 3)
        except urllib.error.HTTPError:  # the endpoint requires authentication
            return True


@contextlib.contextmanager
def console_stack(directory: Path, **options: Any) -> Iterator[ConsoleStack]:
    """Run the relay, the DNS server, the sink and the forwarding script until the block exits."""
    zones: dict[str, Any] = {domain: {"MX": [[10, host]]} for domain, (host, _, _) in HOSTS.items()}
    zones |= {host: {"A": [ip]} for host, ip, _ in HOSTS.values()}
    with contextlib.ExitStack() as stack:
        dns = stack.enter_context(running_dns(zones))
        console = ConsoleStack(directory, dns.port, **options)
        for program in (console.sink, console.relay):
            stack.callback(program.cleanup)
            program.start()
        console.relay.wait_ready()
        command = [sys.executable, "-m", "mtaq.examples.inbox_to_outbox", "--address", console.address]
        command += ["--inbox", console.queues["inbox"], "--outbox", console.queues["outbox"]]
        log = stack.enter_context((directory / "script.log").open("wb"))
        script = subprocess.Popen(command, cwd=ROOT, stdout=log, stderr=log, stdin=subprocess.DEVNULL)
        stack.callback(script.wait)
        stack.callback(script.terminate)
        wait_until(console.is_open, f"the console; {console.relay.log}")
        wait_until(console.sees_all_processes, "the workers to report to the console")
        yield console
