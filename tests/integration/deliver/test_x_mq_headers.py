"""The effect of every ``x-mq-*`` header, observed at the remote server or in the result queues.

Each header needs an entry in ``CASES``. All messages go by SMTP through one relay to ``mtaq sink``.
``test_message_properties.py`` does the same for outbox JSON properties.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from mtaq.client.sync import connect as connect_queues
from mtaq.deliver.delays.schedule import TOLERANCE
from mtaq.model.times import format_time
from mtaq.receive.properties import HEADER_SPECS
from tests.support.cli import run_cli
from tests.support.in_process_sink import RunningSink
from tests.support.instance import Relay
from tests.support.raw_smtp import RawSmtpClient


class Observations:
    """The outcome of all messages sent through the relay, by the recipient's local part.

    Attributes:
        notes: The sink's transaction records.
        smarthost_notes: The records of the second sink, which acts as a smarthost.
        contents: The messages that the sink received.
        results: The JSON in the results queue.
        queues: The JSON in the queues that headers name, by queue.
        retries: The JSON in the retry queue.
    """

    def __init__(self) -> None:
        self.notes: dict[str, dict[str, Any]] = {}
        self.smarthost_notes: dict[str, dict[str, Any]] = {}
        self.contents: list[bytes] = []
        self.results: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)
        self.retries: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)
        self.queues: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)

    @property
    def delayed_until(self) -> str:
        """The scheduled time of the delayed message, according to its JSON."""
        return str(self.results["delayed"][0]["nextattempt"]["time"])

    def last(self, name: str) -> dict[str, Any]:
        """Return the last attempt of the only message to *name*."""
        [result] = self.results[name]
        attempt: dict[str, Any] = result["results"][-1]
        return attempt


Check = Callable[[Observations], bool]

#: For each header: the other headers that it needs, and a check of its effect.
CASES: dict[str, tuple[Mapping[str, str], Check]] = {
    "envelope": ({}, lambda seen: seen.notes["envelope"]["reverse-path"] == "joan@example.org"),
    "ip": ({}, lambda seen: seen.notes["ip"]["remote-ip"] == "127.0.0.5"),
    "pool": ({}, lambda seen: seen.notes["pool"]["remote-ip"] == "127.0.0.6"),
    "tag": ({}, lambda seen: seen.results["tag"][0]["tags"] == ["spring"]),
    "delayed": ({}, lambda seen: (
        _parse_time(seen.notes["delayed"]["time"]) >= _parse_time(seen.delayed_until) - TOLERANCE)),
    "maxdelivertime": ({}, lambda seen: "could not be delivered by" in seen.last("maxdelivertime")["description"]),
    "maxattempts": ({}, lambda seen: seen.last("maxattempts")["description"].startswith("giving up after 1 attempt")),
    "retries": ({"maxattempts": "2"}, lambda seen: seen.last("retries")["attempt"] == 2),
    "idempotency-key": ({}, lambda seen: sorted(
        item["results"][-1]["result"] for item in seen.results["idempotency-key"]) == ["accepted", "invalid"]),
    "inlinecss": ({}, lambda seen: seen.results["inlinecss"][0]["inlinecss"] is False),
    "keepmime": ({}, lambda seen: "Subject: hi" in seen.results["keepmime"][0]["mime"]),
    "priority": ({}, lambda seen: seen.results["priority"][0]["priority"] == 9),
    "security": ({}, lambda seen: seen.retries["security"][0]["results"][0]["state"] == "starttls"),
    "results-queue": ({}, lambda seen: _has_only_recipient("results-queue", seen.queues["mine.results"])),
    "success-queue": ({}, lambda seen: _has_only_recipient("success-queue", seen.queues["mine.success"])),
    "failure-queue": ({}, lambda seen: _has_only_recipient("failure-queue", seen.queues["mine.failure"])),
    "retry-queue": ({}, lambda seen: _has_only_recipient("retry-queue", seen.queues["mine.retry"])),
    "dsn-queue": ({}, lambda seen: "dsn-queue@example.com" in seen.queues["mine.dsn"][0]["mime"]),
    "smarthost-hostname": ({"smarthost-port": "OTHER"}, lambda seen: "smarthost-hostname" in seen.smarthost_notes),
    "smarthost-port": ({"smarthost-hostname": "127.0.0.1"}, lambda seen: "smarthost-port" in seen.smarthost_notes),
    "smarthost-username": (
        {"smarthost-hostname": "127.0.0.1", "smarthost-port": "OTHER", "smarthost-password": "secret"},
        lambda seen: seen.smarthost_notes["smarthost-username"]["user"] == "ada"),
    "smarthost-password": (
        {"smarthost-hostname": "127.0.0.1", "smarthost-port": "OTHER", "smarthost-username": "ada"},
        lambda seen: seen.smarthost_notes["smarthost-password"]["user"] == "ada"),
    "dsn-notify": ({}, lambda seen: _recipient_dsn(seen, "dsn-notify")["notify"] == ["DELAY"]),
    "dsn-ret": ({}, lambda seen: _dsn_parameters(seen, "dsn-ret")["ret"] == "FULL"),
    "dsn-orcpt": ({}, lambda seen: _recipient_dsn(seen, "dsn-orcpt")["orcpt"] == "rfc822;robert@example.com"),
    "dsn-envid": ({}, lambda seen: _dsn_parameters(seen, "dsn-envid")["envid"] == "q-1"),
    "order-id": ({}, lambda seen: seen.results["order-id"][0]["order-id"] == "A-1001"),
}  # fmt: skip

VALUES = {
    "envelope": "joan@example.org", "ip": "127.0.0.5", "pool": "bulk", "tag": "spring", "maxdelivertime": "5",
    "maxattempts": "1", "retries": "1", "idempotency-key": "invoice 4711", "inlinecss": "no", "keepmime": "yes",
    "priority": "9", "security": "required", "results-queue": "mine.results", "success-queue": "mine.success",
    "failure-queue": "mine.failure", "retry-queue": "mine.retry", "dsn-queue": "mine.dsn",
    "smarthost-hostname": "127.0.0.1", "smarthost-port": "OTHER", "smarthost-username": "ada",
    "smarthost-password": "secret", "dsn-notify": "DELAY", "dsn-ret": "FULL", "dsn-orcpt": "robert@example.com",
    "dsn-envid": "q-1", "order-id": "A-1001",
}  # fmt: skip

SCRIPT = """
rcpt to=maxdelivertime@*: 451 4.2.0 later
rcpt to=maxattempts@*: 451 4.2.0 later
rcpt to=retry-queue@*: 451 4.2.0 later
rcpt to=retries@*: 451 4.2.0 later
rcpt to=failure-queue@*: 550 5.1.1 no such user
rcpt to=dsn-queue@*: 550 5.1.1 no such user
"""


def _parse_time(text: str) -> datetime:
    return datetime.fromisoformat(text).replace(tzinfo=UTC, microsecond=0)


def _has_only_recipient(name: str, messages: Sequence[Mapping[str, Any]]) -> bool:
    return [message["recipient"] for message in messages] == [f"{name}@example.com"]


def _dsn_parameters(seen: Observations, name: str) -> dict[str, Any]:
    parameters: dict[str, Any] = seen.notes[name]["dsn"]
    return parameters


def _recipient_dsn(seen: Observations, name: str) -> dict[str, Any]:
    parameters: dict[str, Any] = _dsn_parameters(seen, name)["recipients"][f"{name}@example.com"]
    return parameters


def test_every_x_mq_header_has_a_test_case() -> None:
    """``order-id`` represents custom headers, which have no entry in ``HEADER_SPECS``."""
    assert set(CASES) == {*HEADER_SPECS, "order-id"}
    assert set(CASES) == {*VALUES, "delayed"}


@pytest.fixture(scope="module")
def observed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Observations]:
    """Send one message per header through a relay, and return the outcomes."""
    directory = tmp_path_factory.mktemp("fields")
    (directory / "sink").mkdir()
    (directory / "other").mkdir()
    sink = RunningSink(directory / "sink", script=SCRIPT)
    smarthost = RunningSink(directory / "other", script="certificate: self-signed\nlogin: ada:secret")
    address = f"embedded://{directory / 'queue'}"
    relay = Relay(
        directory, address, smtp_threads=1, rabbitmq_inbox="outbox", rabbitmq_results="results", rabbitmq_retry="retry",
        smarthost="127.0.0.1", smarthost_port=sink.port, retry_interval="3600", retry_jitter=0,
    )  # fmt: skip
    try:
        relay.write_configuration()
        run_cli("pool", "add", "bulk", "127.0.0.6", "--config", str(relay.configuration)).check_returncode()
        relay.start()
        relay.wait_ready()
        _send_all(relay.port, str(smarthost.port))
        yield _observe(address, sink, smarthost)
    finally:
        relay.cleanup()
        sink.stop()
        smarthost.stop()


def _send_all(port: int, smarthost: str) -> None:
    for name, (companions, _) in CASES.items():
        values = VALUES | {"delayed": format_time(datetime.now(UTC) + timedelta(seconds=4))}
        for _ in range(2 if name == "idempotency-key" else 1):
            fields = {name: values[name], **companions}
            header = "".join(
                f"X-MQ-{field}: {value.replace('OTHER', smarthost)}\r\n" for field, value in fields.items()
            )
            with RawSmtpClient(port) as wire:
                wire.send(b"EHLO client.test\r\n")
                wire.reply()
                recipient = f"RCPT TO:<{name}@example.com>\r\n"
                for line in ("MAIL FROM:<ada@example.org>\r\n", recipient, "DATA\r\n"):
                    wire.send(line.encode())
                    wire.reply()
                wire.send(f"{header}Subject: hi\r\n\r\nhello\r\n.\r\n".encode())
                assert wire.reply().startswith("250")


def _observe(address: str, sink: RunningSink, smarthost: RunningSink) -> Observations:
    seen = Observations()
    #: These messages end in a queue of their own, or wait for an hour.
    elsewhere = {"results-queue", "security", "retry-queue"}
    names = (set(CASES) | {"idempotency-key"}) - elsewhere
    with connect_queues(address) as queues:
        expected_count = len(names) + 1
        consumer = queues.consume("results")
        for _ in range(expected_count):
            _consume_into(seen.results, consumer)
        consumer = queues.consume("retry")
        while not (seen.retries["security"] and seen.retries["retries"]):
            _consume_into(seen.retries, consumer)
        for queue in ("mine.results", "mine.success", "mine.failure", "mine.retry", "mine.dsn"):
            with next(iter(queues.consume(queue))) as message:
                seen.queues[queue].append(dict(message))
    for notes, running in ((seen.notes, sink), (seen.smarthost_notes, smarthost)):
        notes |= {note["forward-paths"][0].partition("@")[0]: note for note in running.notes()}
    seen.contents = sink.contents()
    return seen


def _consume_into(by_name: Mapping[str, list[dict[str, Any]]], consumer: Any) -> None:
    with next(iter(consumer)) as message:
        by_name[message["recipient"].partition("@")[0]].append(dict(message))


@pytest.mark.parametrize("name", CASES)
def test_x_mq_header_takes_effect_and_is_removed_before_delivery(name: str, observed: Observations) -> None:
    assert CASES[name][1](observed)
    assert not any(b"x-mq-" in content.lower() for content in observed.contents)
