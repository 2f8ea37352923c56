"""Every network fault at every SMTP stage, on new and on reused connections.

Each case delivers to a real sink that misbehaves only on its first connection. It asserts where and how the attempt
ended, whether it counted as an attempt, that the message finally arrives exactly once, and that no connection leaks.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from mtaq.deliver.scheduler.dispatch import CONNECTIONS, READY
from mtaq.net.tls import client_context
from tests.support.delivery import MAX_WAIT_S, DeliveryHarness, network_context, options, outbox_json
from tests.support.in_process_sink import InProcessSink, scripted

pytestmark = pytest.mark.compiled

#: The timeout for the stage that a test stalls; all other timeouts stay long.
SHORT_TIMEOUT_S = 0.5
#: The timeout that ends each stalled stage.
PHASES = {
    "connect": "banner", "ehlo": "ehlo", "starttls": "tls", "handshake": "tls", "auth": "auth", "rset": "mail",
    "mail": "mail", "rcpt": "rcpt", "data": "data", "content": "block", "message": "dot",
}  # fmt: skip
SECRET = "pa-ss-word"
#: Too large for the socket buffers once the sink stops reading.
LARGE = "Subject: large\r\n\r\n" + ("x" * 998 + "\r\n") * 8000


class Fault(NamedTuple):
    """The sink's misbehaviour, and the result that it should cause."""

    answer: str
    result: str
    code: int | None
    status: str


FAULTS = {
    "drop": Fault("drop", "lost", None, "4.4.2"),
    "reset": Fault("reset", "lost", None, "4.4.2"),
    "stall": Fault("stall", "timeout", None, "4.4.2"),
    "noise": Fault("noise", "invalid", None, "4.5.0"),
    "NULs": Fault("nul", "invalid", None, "4.5.0"),
    "10,000 lines": Fault("lines", "invalid", None, "4.5.0"),
    "endless lines": Fault("endless", "invalid", None, "4.5.0"),
    "endless line": Fault("line", "invalid", None, "4.5.0"),
    "421": Fault("421 4.3.2 going away", "error", 421, "4.3.2"),
}
BASIC_FAULTS = {name: FAULTS[name] for name in ("drop", "stall", "noise", "421")}


def gauges() -> tuple[float, float]:
    """Connections and waiting messages of all services in this process."""
    return tuple(sum(sample.value for sample in gauge.collect()[0].samples) for gauge in (CONNECTIONS, READY))  # type: ignore[return-value]


async def wait_until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(MAX_WAIT_S):
        while not condition():
            await asyncio.sleep(0.005)


class Scenario:
    """A delivery service, and a sink that it delivers to."""

    def __init__(self, harness: DeliveryHarness, sink: InProcessSink, before: tuple[float, float]) -> None:
        self.harness = harness
        self.sink = sink
        self.sink_is_stalled = False  # a sink that has stopped reading cannot notice that the client closed
        self._before = before

    async def dispatch(self, *messages: Any) -> None:
        """Deliver all *messages* concurrently, and wait until each is acknowledged."""
        consumed = [self.harness.queues.dispatch(message) for message in messages]
        for each in consumed:
            assert await each.outcome() == "ack"

    def deferred(self) -> dict[str, Any]:
        """Return the last result of the only deferred message."""
        [requeued], [copy] = self.harness.queues.stored["outbox"], self.harness.queues.stored["retry"]
        assert requeued.delay_s > 0
        assert requeued.json["results"] == copy.json["results"]
        assert not self.harness.queues.stored["failure"]
        return dict(copy.json["results"][-1])

    async def retry(self) -> None:
        """Deliver the deferred message when it is due."""
        [requeued] = self.harness.queues.stored.pop("outbox")
        self.harness.clock.forward(requeued.delay_s)
        await self.dispatch(requeued.json)

    def assert_delivered_once(self, *recipients: str) -> None:
        """Assert that each recipient's message was received once and reported once."""
        received = Counter(path for note in self.sink.notes() for path in note["forward-paths"])
        assert received == Counter(recipients)
        reported = Counter(stored.json["recipient"] for stored in self.harness.queues.stored["success"])
        assert reported == Counter(recipients)

    def results(self, recipient: str) -> list[dict[str, Any]]:
        """Return the results of a message that arrived."""
        [found] = [
            stored.json["results"]
            for stored in self.harness.queues.stored["success"]
            if stored.json["recipient"] == recipient
        ]
        return list(found)

    async def assert_no_leak(self) -> None:
        """Assert that neither side has an open connection, and that the gauges agree."""
        await wait_until(lambda: not self.harness.slots.held)
        # An earlier test's service may have released its share since.
        await wait_until(lambda: all(now <= before for now, before in zip(gauges(), self._before, strict=True)))
        if self.sink_is_stalled:
            return
        await wait_until(lambda: not self.sink.open)
        opened, closed = (
            Counter(line["connection"] for line in self.sink.lines(event)) for event in ("opened", "closed")
        )
        assert opened == closed


@asynccontextmanager
async def start_scenario(directory: Path, script: str, network: Any = None, **changes: Any) -> AsyncIterator[Scenario]:
    """Start a scenario with one connection at a time, which closes as soon as it is idle."""
    before = gauges()
    defaults = {"delivery_connections_per_site": 1, "delivery_idle": 0}
    async with scripted(directory, f"hostname: mx.example.com\nsize: 100MB\n{script}\n") as sink:
        extra = {"network": network} if network is not None else {}
        async with DeliveryHarness(
            options=options(delivery_port=sink.port, **(defaults | changes)), **extra
        ) as harness:
            harness.resolver.add("example.com", (10, "mx.example.com", "127.0.0.1"))
            scenario = Scenario(harness, sink, before)
            yield scenario
            await scenario.assert_no_leak()


def timeout_options(fault: Fault, stage: str) -> dict[str, Any]:
    """Return options that shorten only the timeout that the fault is meant to trigger."""
    if fault.result != "timeout":
        return {}
    phase = PHASES[stage.partition(" ")[0]]
    return {"delivery_timeouts": options().delivery_timeouts._replace(**{phase: SHORT_TIMEOUT_S})}


def summarize(result: dict[str, Any]) -> tuple[str, str, int | None, str]:
    """Return the state, result, code and status of an attempt."""
    return result["state"], result["result"], result.get("code"), result["status"]


# The first message of a connection

PLAINTEXT_STAGES = {
    "connect": "intro",
    "ehlo": "ehlo",
    "mail": "mailfrom",
    "rcpt": "rcptto",
    "data": "data",
    "message": "message",
}


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("stage", PLAINTEXT_STAGES)
async def test_fault_on_new_connection_defers_and_retry_delivers_once(tmp_path: Path, stage: str, fault: str) -> None:
    spec = FAULTS[fault]
    script = f"{stage} connection=1: {spec.answer}"
    async with start_scenario(tmp_path, script, **timeout_options(spec, stage)) as scenario:
        await scenario.dispatch(outbox_json())
        result = scenario.deferred()
        if (stage, fault) == ("connect", "reset") and result["state"] == "connect":
            assert (result["result"], result["status"]) == (
                "error",
                "4.4.1",
            )  # the reset arrived before connect() returned
        else:
            assert summarize(result) == (PLAINTEXT_STAGES[stage], spec.result, spec.code, spec.status)
        assert result["attempt"] == 1
        assert scenario.sink.notes() == []
        assert len(scenario.sink.lines("opened")) == 1
        await scenario.retry()
        assert [each["attempt"] for each in scenario.results("bob@example.com")] == [1, 2]
        scenario.assert_delivered_once("bob@example.com")


CONTENT_FAULTS = {
    **BASIC_FAULTS,
    "reset": FAULTS["reset"],
    "452": Fault("452 4.3.1 enough", "error", 452, "4.3.1"),
}


@pytest.mark.parametrize("reused", [False, True], ids=["first", "reused"])
@pytest.mark.parametrize("fault", CONTENT_FAULTS)
async def test_fault_while_sending_content_defers_and_retry_delivers_once(
    tmp_path: Path, fault: str, reused: bool
) -> None:
    spec = CONTENT_FAULTS[fault]
    script = f"content connection=1 message={1 + reused}: after 1000, {spec.answer}"
    async with start_scenario(tmp_path, script, **timeout_options(spec, "content")) as scenario:
        scenario.sink_is_stalled = fault == "stall"
        first = [outbox_json("ada@example.com")] if reused else []
        await scenario.dispatch(*first, outbox_json(mime=LARGE))
        result = scenario.deferred()
        assert summarize(result) == ("data", spec.result, spec.code, spec.status)
        assert result["messages"] == 1 + reused
        assert result["sent"]["data"] < len(LARGE)
        await scenario.retry()
        scenario.assert_delivered_once(*(["ada@example.com"] if reused else []), "bob@example.com")


async def test_5xx_reply_while_sending_content_fails_permanently(tmp_path: Path) -> None:
    async with start_scenario(tmp_path, "content: after 1000, 552 5.3.4 enough") as scenario:
        await scenario.dispatch(outbox_json(mime=LARGE))
        assert summarize(scenario.harness.result("failure")) == ("data", "error", 552, "5.3.4")
        assert not scenario.harness.queues.stored["outbox"]


async def test_disconnect_after_final_dot_defers_without_immediate_resend(tmp_path: Path) -> None:
    """The server may have accepted the message (RFC 5321 §4.5.3.2.6)."""
    async with start_scenario(tmp_path, "message connection=1: keep, drop") as scenario:
        await scenario.dispatch(outbox_json())
        assert summarize(scenario.deferred()) == ("message", "lost", None, "4.4.2")
        assert len(scenario.sink.notes()) == len(scenario.sink.lines("opened")) == 1


async def test_disconnect_or_extra_reply_after_250_does_not_undo_delivery(tmp_path: Path) -> None:
    for number, answer in enumerate(("close, 250 2.0.0 queued", "unasked, 250 2.0.0 queued")):
        directory = tmp_path / str(number)
        directory.mkdir()
        async with start_scenario(directory, f"message connection=1: {answer}") as scenario:
            await scenario.dispatch(outbox_json(), outbox_json("ada@example.com"))
            scenario.assert_delivered_once("ada@example.com", "bob@example.com")
            assert [len(scenario.results(f"{name}@example.com")) for name in ("ada", "bob")] == [1, 1]


async def test_refused_tcp_connection_defers_and_retry_delivers_once(tmp_path: Path) -> None:
    async with start_scenario(tmp_path, "") as scenario:
        scenario.harness.resolver.add("example.com", (10, "mx.example.com", "127.0.0.99"))
        await scenario.dispatch(outbox_json())
        assert summarize(scenario.deferred()) == ("connect", "error", None, "4.4.1")
        scenario.harness.resolver.add("example.com", (10, "mx.example.com", "127.0.0.1"))
        await scenario.retry()
        scenario.assert_delivered_once("bob@example.com")


# A reused connection

REUSED_STAGES = {"rcpt": "rcptto", "data": "data", "message": "message"}


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("stage", REUSED_STAGES)
async def test_fault_on_reused_connection_defers_only_the_current_message(
    tmp_path: Path, stage: str, fault: str
) -> None:
    spec = FAULTS[fault]
    async with start_scenario(
        tmp_path, f"{stage} connection=1 message=2: {spec.answer}", **timeout_options(spec, stage)
    ) as scenario:
        await scenario.dispatch(outbox_json("ada@example.com"), outbox_json())
        result = scenario.deferred()
        assert summarize(result) == (REUSED_STAGES[stage], spec.result, spec.code, spec.status)
        assert (result["attempt"], result["messages"]) == (1, 2)
        scenario.assert_delivered_once("ada@example.com")
        await scenario.retry()
        scenario.assert_delivered_once("ada@example.com", "bob@example.com")


@pytest.mark.parametrize("fault", FAULTS)
async def test_reused_connection_closed_at_mail_command_reconnects_without_deferring(
    tmp_path: Path, fault: str
) -> None:
    """Timeouts and malformed replies still defer the message."""
    spec = FAULTS[fault]
    script = f"mail connection=1 message=2: {spec.answer}"
    async with start_scenario(tmp_path, script, **timeout_options(spec, "mail")) as scenario:
        await scenario.dispatch(outbox_json("ada@example.com"), outbox_json())
        if fault not in ("drop", "reset", "421"):
            assert summarize(scenario.deferred()) == ("mailfrom", spec.result, spec.code, spec.status)
            await scenario.retry()
        else:
            [result] = scenario.results("bob@example.com")
            assert (result["attempt"], result["messages"]) == (1, 1)
            assert scenario.harness.queues.stored["retry"] == []
        assert len(scenario.sink.lines("opened")) == 2
        scenario.assert_delivered_once("ada@example.com", "bob@example.com")


@pytest.mark.parametrize("fault", ["drop", "reset", "421", "stall", "noise"])
async def test_fault_at_rset_after_rejection_delivers_next_message_on_new_connection(
    tmp_path: Path, fault: str
) -> None:
    spec = FAULTS[fault]
    script = f"rcpt to=ada@*: 550 5.1.1 no such user\nrset connection=1: {spec.answer}"
    async with start_scenario(tmp_path, script, **timeout_options(spec, "rset")) as scenario:
        await scenario.dispatch(outbox_json("ada@example.com"), outbox_json())
        [failure] = scenario.harness.queues.stored.pop("failure")
        assert summarize(failure.json["results"][-1]) == ("rcptto", "error", 550, "5.1.1")
        if fault in ("stall", "noise"):
            assert summarize(scenario.deferred()) == ("mailfrom", spec.result, spec.code, spec.status)
            await scenario.retry()
        scenario.assert_delivered_once("bob@example.com")
        assert len(scenario.sink.lines("opened")) == 2


IDLE_FAULTS = {
    "drop": "drop",
    "reset": "reset",
    "421": "421 4.4.2 silent for too long",
    "something": "250 2.0.0 hello?",
    "noise": "noise",
    "endless line": "line",
}


@pytest.mark.parametrize("fault", IDLE_FAULTS)
async def test_fault_on_idle_connection_makes_next_message_use_new_connection(tmp_path: Path, fault: str) -> None:
    async with start_scenario(tmp_path, f"idle connection=1: {IDLE_FAULTS[fault]}", delivery_idle=20) as scenario:
        await scenario.dispatch(outbox_json("ada@example.com"))
        await wait_until(lambda: not scenario.sink.open)
        await scenario.dispatch(outbox_json())
        assert len(scenario.sink.lines("opened")) == 2
        assert scenario.harness.queues.stored["retry"] == []
        scenario.assert_delivered_once("ada@example.com", "bob@example.com")
        await scenario.harness.service.stop(grace_s=0.2)


# TLS

TLS_FAULTS = {**BASIC_FAULTS, "reset": FAULTS["reset"], "10,000 lines": FAULTS["10,000 lines"]}
HANDSHAKE_FAULTS = {
    "drop": Fault("drop", "lost", None, "4.4.2"),
    "reset": Fault("reset", "lost", None, "4.4.2"),
    "stall": Fault("stall", "timeout", None, "4.4.2"),
    "noise": Fault("noise", "error", None, "4.7.0"),
    "in clear": Fault("plaintext", "error", None, "4.7.0"),
}
TLS_CASES = [
    *(("starttls", "starttls", fault) for fault in TLS_FAULTS.values()),
    *(("handshake", "starttls", fault) for fault in HANDSHAKE_FAULTS.values()),
    *(("ehlo tls=yes", "ehlo", fault) for fault in TLS_FAULTS.values()),
]


def param_id(value: object) -> str:
    return value.answer.partition(" ")[0] if isinstance(value, Fault) else str(value)


@pytest.mark.parametrize(("stage", "state", "spec"), TLS_CASES, ids=param_id)
async def test_tls_fault_with_required_tls_defers_and_never_sends_plaintext(
    tmp_path: Path, stage: str, state: str, spec: Fault
) -> None:
    script = f"certificate: self-signed\n{stage} connection=1: {spec.answer}"
    async with start_scenario(
        tmp_path, script, delivery_security="required", **timeout_options(spec, stage)
    ) as scenario:
        await scenario.dispatch(outbox_json())
        result = scenario.deferred()
        expected = {(state, spec.result, spec.code, spec.status)}
        if (stage, spec.answer) == ("handshake", "noise"):  # it may come in one piece with the answer to STARTTLS
            expected.add((state, *FAULTS["noise"][1:]))
        assert summarize(result) in expected
        assert len(scenario.sink.lines("opened")) == 1
        await scenario.retry()
        scenario.assert_delivered_once("bob@example.com")
        assert all(note["tls"] for note in scenario.sink.notes())


@pytest.mark.parametrize(("stage", "state", "spec"), TLS_CASES, ids=param_id)
async def test_tls_fault_with_opportunistic_tls_reconnects_in_plaintext_unless_421(
    tmp_path: Path, stage: str, state: str, spec: Fault
) -> None:
    script = f"certificate: self-signed\n{stage} connection=1: {spec.answer}"
    async with start_scenario(tmp_path, script, **timeout_options(spec, stage)) as scenario:
        await scenario.dispatch(outbox_json())
        if spec.code == 421:
            assert summarize(scenario.deferred()) == (state, "error", 421, "4.3.2")
            await scenario.retry()
        else:
            [result] = scenario.results("bob@example.com")
            assert result["attempt"] == 1
            assert "cipher" not in result
        scenario.assert_delivered_once("bob@example.com")
        assert len(scenario.sink.lines("opened")) == 2


@pytest.mark.parametrize("security", ["opportunistic", "required"])
async def test_rejected_starttls_continues_in_plaintext_unless_tls_is_required(tmp_path: Path, security: str) -> None:
    script = "certificate: self-signed\nstarttls connection=1: 454 4.7.0 not now"
    async with start_scenario(tmp_path, script, delivery_security=security) as scenario:
        await scenario.dispatch(outbox_json())
        if security == "required":
            assert scenario.deferred()["state"] == "starttls"
            await scenario.retry()
        scenario.assert_delivered_once("bob@example.com")
        assert [bool(note["tls"]) for note in scenario.sink.notes()] == [security == "required"]


@pytest.mark.parametrize("kind", ["good", "wrong-name", "expired", "self-signed"])
@pytest.mark.parametrize("security", ["opportunistic", "required", "verified"])
async def test_invalid_certificate_defers_only_at_verified_security_level(
    tmp_path: Path, kind: str, security: str
) -> None:
    async with start_scenario(tmp_path, f"certificate: {kind}", delivery_security=security) as scenario:
        scenario.sink.authority.write(tmp_path / "ca.pem")
        verified = client_context(verified=True, ca_file=tmp_path / "ca.pem")
        network = network_context(verified_tls=verified)
        async with DeliveryHarness(options=scenario.harness.options, network=network) as harness:
            harness.resolver.add("example.com", (10, "mx.example.com", "127.0.0.1"))
            await harness.deliver(outbox_json())
            if security == "verified" and kind != "good":
                assert summarize(harness.result("retry")) == ("starttls", "error", None, "4.7.0")
                assert harness.result("retry")["category"] == "tls"
                assert scenario.sink.notes() == []
            else:
                result = harness.result("success")
                assert result["certificate"]["verified"] is (security == "verified")
                assert scenario.sink.notes()[0]["tls"]["version"] == "TLSv1.3"
            assert len(scenario.sink.lines("opened")) == 1


# SMTP AUTH


@pytest.mark.parametrize("fault", [*TLS_FAULTS, "535"])
async def test_fault_during_smarthost_auth_defers_and_does_not_log_password(tmp_path: Path, fault: str) -> None:
    spec = TLS_FAULTS.get(fault) or Fault("535 5.7.8 no", "error", 535, "5.7.8")
    script = f"certificate: self-signed\nlogin: ada:{SECRET}\nauth connection=1: {spec.answer}"
    async with start_scenario(
        tmp_path, script, delivery_allow_private=False, **timeout_options(spec, "auth")
    ) as scenario:
        smarthost = {"hostname": "127.0.0.1", "port": scenario.sink.port, "username": "ada", "password": SECRET}
        await scenario.dispatch(outbox_json(smarthost=smarthost))
        assert summarize(scenario.deferred()) == ("auth", spec.result, spec.code, spec.status)
        assert scenario.sink.notes() == []
        await scenario.retry()
        scenario.assert_delivered_once("bob@example.com")
        assert scenario.sink.notes()[0]["user"] == "ada"
        assert SECRET not in scenario.sink.log.read_text() + repr(scenario.harness.lines.records)


async def test_wrong_smarthost_credentials_defer_instead_of_bouncing(tmp_path: Path) -> None:
    async with start_scenario(
        tmp_path, "certificate: self-signed\nlogin: nobody", delivery_allow_private=False
    ) as scenario:
        smarthost = {"hostname": "127.0.0.1", "port": scenario.sink.port, "username": "ada", "password": SECRET}
        await scenario.dispatch(outbox_json(smarthost=smarthost))
        assert summarize(scenario.deferred()) == ("auth", "error", 535, "5.7.8")


# Concurrent deliveries


@pytest.mark.parametrize("stage", ["connect", "ehlo", "mail", "rcpt", "data", "message"])
@pytest.mark.parametrize("answer", ["drop", "421 4.7.0 busy"])
async def test_all_messages_arrive_once_when_server_fails_a_third_of_the_time(
    tmp_path: Path, stage: str, answer: str
) -> None:
    recipients = [f"user{number}@example.com" for number in range(60)]
    async with start_scenario(tmp_path, f"{stage} 33%: {answer}", delivery_connections_per_site=4) as scenario:
        await scenario.dispatch(*(outbox_json(recipient) for recipient in recipients))
        for _ in range(40):
            requeued = scenario.harness.queues.stored.pop("outbox", [])
            if not requeued:
                break
            scenario.harness.clock.forward(max(stored.delay_s for stored in requeued))
            await scenario.dispatch(*(stored.json for stored in requeued))
        assert scenario.harness.queues.stored["failure"] == []
        scenario.assert_delivered_once(*recipients)
