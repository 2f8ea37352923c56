"""A whole instance with its web console, as its operator has it: a script, mail hosts of several tempers, real mail."""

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

#: What a stranger writes to run something in a page.
SCRIPT = "<img src=x onerror=document.title='taken'><script>document.title='taken'</script>"

#: Domain → its mail host, the host's address, and what it answers there.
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
    """The instance, its mail hosts, and people who write mail.

    Attributes:
        url: Where the console is.
        queues: Role → name of the queue.
    """

    def __init__(self, directory: Path, name_server: int, address: str = "", **options: Any) -> None:
        """Prepare; without an *address* the queues are in *folder*, and at one they have names of their own."""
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
            delivery_port=self.sink.port, delivery_allow_private="true", dns_nameserver=f"127.0.0.1:{name_server}",
            **{f"rabbitmq_{role}": name for role, name in self.queues.items()}, **options,
        )  # fmt: skip

    def send(
        self, *recipients: str, subject: str = "hello", sender: str = "ada@example.org", text: str = "",
        fields: Mapping[str, str] = MappingProxyType({}),
    ) -> None:  # fmt: skip
        """Write one mail to *recipients*, with *fields* in its header section; it is accepted when this returns."""
        mail = EmailMessage()
        mail["From"], mail["Subject"] = "ada@example.org", subject
        for name, value in fields.items():
            mail[name] = value
        mail.set_content(text or "It works.\n")
        with smtplib.SMTP("127.0.0.1", self.relay.port, timeout=60) as client:
            client.ehlo()
            for command in (f"MAIL FROM:<{sender}>", *(f"RCPT TO:<{recipient}>" for recipient in recipients)):
                code, told = client.docmd(command)
                assert code == 250, told
            code, told = client.data(mail.as_bytes(policy=SMTP))
            assert code == 250, told

    def arrived(self, recipient: str) -> bool:
        """Has a mail host taken a message to *recipient*?"""
        return self.arrivals(recipient) > 0

    def arrivals(self, recipient: str) -> int:
        """Return how many messages to *recipient* mail hosts have taken."""
        return sum(recipient in note["forward-paths"] for note in self.sink.notes())

    def api_get(self, path: str, token: str = "") -> Any:
        """Return what the API answers, to the program with *token* if there is one."""
        return self._answer(path, None, {"Authorization": f"Bearer {token}"} if token else {})

    def api_post(self, path: str, key: str = "", **values: Any) -> Any:
        """Have the API do something, with *key* as the Idempotency-Key, and return its answer."""
        headers = {"Content-Type": "application/json"} | ({"Idempotency-Key": key} if key else {})
        return self._answer(path, json.dumps(values).encode(), headers)

    def _answer(self, path: str, body: bytes | None, headers: dict[str, str]) -> Any:
        request = urllib.request.Request(f"{self.url}/api/v1/{path}", body, headers)
        with urllib.request.urlopen(request, timeout=60) as answer:
            return json.load(answer)

    def accepts_token(self, token: str) -> bool:
        """Is the program with *token* let in?"""
        try:
            return bool(self.api_get("frame", token))
        except urllib.error.HTTPError:
            return False

    def waiting(self) -> int:
        """Return how many messages wait for a later attempt."""
        return sum(queue["messages"] or 0 for queue in self.api_get("queues")["queues"] if queue["role"] == "waiting")

    def save(self, group: str, **fields: str) -> None:
        """Save a new entry with the editor of a page."""
        body = urlencode(fields | {"do": "save"}).encode()
        with urllib.request.urlopen(f"{self.url}/{group}", body, timeout=60) as answer:
            assert answer.status == 200

    def is_open(self) -> bool:
        """Does the console answer?"""
        with contextlib.suppress(OSError), urllib.request.urlopen(self.url, timeout=20) as answer:
            return bool(answer.status == 200)
        return False

    def sees_all_processes(self) -> bool:
        """Does the console hear reception and delivery? What they count before that, it never learns."""
        try:
            return bool(sum(each["processes"] for each in self.api_get("frame")["instances"]) >= 3)
        except urllib.error.HTTPError:  # only those who log in are told
            return True


@contextlib.contextmanager
def console_stack(directory: Path, **options: Any) -> Iterator[ConsoleStack]:
    """Run everything while the block lasts."""
    zones: dict[str, Any] = {domain: {"MX": [[10, host]]} for domain, (host, _, _) in HOSTS.items()}
    zones |= {host: {"A": [ip]} for host, ip, _ in HOSTS.values()}
    with contextlib.ExitStack() as stack:
        names = stack.enter_context(running_dns(zones))
        there = ConsoleStack(directory, names.port, **options)
        for program in (there.sink, there.relay):
            stack.callback(program.cleanup)
            program.start()
        there.relay.wait_ready()
        command = [sys.executable, "-m", "mtaq.examples.inbox_to_outbox", "--address", there.address]
        command += ["--inbox", there.queues["inbox"], "--outbox", there.queues["outbox"]]
        log = stack.enter_context((directory / "script.log").open("wb"))
        script = subprocess.Popen(command, cwd=ROOT, stdout=log, stderr=log, stdin=subprocess.DEVNULL)
        stack.callback(script.wait)
        stack.callback(script.terminate)
        wait_until(there.is_open, f"the console; {there.relay.log}")
        wait_until(there.sees_all_processes, "the console to hear the others")
        yield there
