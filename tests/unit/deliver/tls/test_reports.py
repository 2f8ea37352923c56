"""TLS reporting: counting sessions and publishing daily reports."""

from __future__ import annotations

import random
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from mtaq.deliver.tls import session_counts
from mtaq.deliver.tls.reports import MAX_REPORT_DELAY_S, TlsReportDestination, TlsReporter
from mtaq.deliver.tls.session import AppliedPolicy, ResultType, TlsSession
from mtaq.deliver.tls.session_counts import TlsSessionCounter, read_counts
from mtaq.model.dns import DnsAnswer, DnsQuery, DnsStatus
from mtaq.model.outbox import decode_outbox
from mtaq.protocols.reports import parse_report
from mtaq.protocols.reports.tlsrpt_compose import Submitter
from mtaq.telemetry.events import EventLog
from tests.support.delivery import Clock, FakeQueues, Lines

pytestmark = pytest.mark.compiled

STS = AppliedPolicy("sts", ("version: STSv1", "mode: testing"), ("mx.a.test",))
DAY = "2026-01-02"


class Instance:
    """The processes of one instance, and fake DNS."""

    def __init__(self, directory: Path, *, sends: bool = False) -> None:
        self.directory = directory / "tls-reports"
        self.clock = Clock()
        self.clock.now = datetime(2026, 1, 2, 12, tzinfo=UTC)
        self.lines = Lines()
        self.queues = FakeQueues([])
        self.records: dict[str, DnsAnswer] = {}
        self.asked: list[str] = []
        self.sends = sends
        self.signed = True
        self.wants("a.test")

    def wants(self, domain: str, rua: str = "") -> None:
        """Publish a TLSRPT record for *domain*."""
        record = f"v=TLSRPTv1; rua={rua or f'mailto:tls@{domain}'}".encode()
        self.records[f"_smtp._tls.{domain}"] = DnsAnswer(DnsStatus.RECORDS, ((record,),))

    async def lookup(self, query: DnsQuery) -> DnsAnswer:
        """Return the configured DNS answer."""
        self.asked.append(query.name)
        return self.records.get(query.name, DnsAnswer(DnsStatus.NO_NAME))

    def process(self, number: str) -> TlsReporter:
        """Return a new reporting process."""
        destination = TlsReportDestination(
            queue="tls",
            is_outbox=self.sends,
            submitter=Submitter(name="out.test", contact="pm@out.test"),
            server_id="s1",
        )
        return TlsReporter(
            self.directory,
            TlsSessionCounter(self.directory, number, lookup=self.lookup, clock=self.clock),
            destination,
            broker=self.queues,
            lookup=self.lookup,
            events=EventLog(self.lines, node="test", clock=self.clock, level="debug"),
            clock=self.clock,
            rng=random.Random(1),
            is_signed=lambda address: self.signed,
        )

    def next_day(self) -> None:
        """Advance the clock until yesterday's reports are due."""
        self.clock.now = datetime(2026, 1, 3, tzinfo=UTC) + timedelta(seconds=MAX_REPORT_DELAY_S)

    @property
    def published(self) -> list[dict[str, Any]]:
        """The messages in the report queue."""
        return [stored.json for stored in self.queues.stored["tls"]]


def session(failure: ResultType | None = None, applied: AppliedPolicy = STS, **facts: str) -> TlsSession:
    """Return a TLS session to count."""
    return TlsSession(applied_policy=applied, mx_host="mx.a.test", failure=failure, **facts)


@pytest.fixture
def instance(tmp_path: Path) -> Instance:
    """An instance with one domain that requests reports."""
    return Instance(tmp_path)


async def test_reports_are_held_until_a_dkim_key_exists(instance):
    """Receivers ignore unsigned reports (RFC 8460 §3)."""
    instance.sends, instance.signed = True, False
    process = instance.process("1")
    process.session_counter.count("a.test", session())
    await process.run_once()
    instance.next_day()
    await process.run_once()
    assert instance.published == []
    assert "out.test" in instance.lines.of("tls.report_held")[-1]["reason"]
    instance.signed = True
    await process.run_once()
    assert len(instance.published) == 1


async def test_session_counts_of_all_processes_go_into_one_tls_report(instance):
    one, two = instance.process("1"), instance.process("2")
    for process in (one, two):
        process.session_counter.count("a.test", session())
        process.session_counter.count("a.test", session("certificate-expired", remote_ip="192.0.2.9"))
        await process.run_once()
    assert instance.published == []
    instance.next_day()
    await one.run_once()
    await two.run_once()
    [message] = instance.published
    [policy] = message["tls-report"]["policies"]
    assert policy["summary"] == {"total-successful-session-count": 2, "total-failure-session-count": 2}
    assert policy["failure-details"] == [
        {
            "result-type": "certificate-expired",
            "receiving-mx-hostname": "mx.a.test",
            "receiving-ip": "192.0.2.9",
            "failed-session-count": 2,
        }
    ]
    assert policy["policy"]["mx-host"] == ["mx.a.test"]
    assert [path.name for path in instance.directory.iterdir()] == ["lock"]


async def test_report_is_published_as_a_deliverable_message(instance):
    process = instance.process("1")
    process.session_counter.count("a.test", session())
    await process.run_once()
    instance.next_day()
    await process.run_once()
    [stored] = instance.queues.stored["tls"]
    message = decode_outbox(stored.queue_message.body)
    assert (message.recipient, message.envelope, message.message_id) == ("tls@a.test", "", stored.json["message-id"])
    assert stored.queue_message.type == "mtaq.outbox.v1"
    read = parse_report(message.content, envelope="")
    assert read is not None
    assert read.properties["tls-report"] == stored.json["tls-report"]
    assert instance.lines.of("tls.reported") == [
        {"at": instance.clock.now, "event": "tls.reported", "level": "info", "node": "test", "domain": "a.test",
         "queue": "tls"},
    ]  # fmt: skip


async def test_only_domains_with_tlsrpt_record_are_counted(instance):
    process = instance.process("1")
    instance.records["_smtp._tls.c.test"] = DnsAnswer(DnsStatus.FAILED)
    for domain in ("a.test", "b.test", "c.test"):
        process.session_counter.count(domain, session())
    await process.run_once()
    assert set(read_counts(instance.directory.glob("*.json"))) == {"a.test"}
    instance.wants("c.test")
    await process.run_once()
    assert set(read_counts(instance.directory.glob("*.json"))) == {"a.test", "c.test"}
    assert instance.asked.count("_smtp._tls.a.test") == instance.asked.count("_smtp._tls.b.test") == 1


async def test_no_report_if_tlsrpt_record_was_removed(instance):
    process = instance.process("1")
    process.session_counter.count("a.test", session())
    await process.run_once()
    instance.records.clear()
    instance.next_day()
    await process.run_once()
    assert instance.published == []
    assert list(instance.directory.glob("20*")) == []


async def test_tls_report_session_counts_survive_restart(instance):
    for _ in range(3):
        process = instance.process("1")
        await process.session_counter.load()
        process.session_counter.count("a.test", session())
        await process.stop()
    [counts] = read_counts(instance.directory.glob("*.json")).values()
    assert counts[STS].successes == 3


async def test_sessions_after_midnight_go_into_next_report(instance):
    process = instance.process("1")
    process.session_counter.count("a.test", session())
    await process.run_once()
    instance.next_day()
    process.session_counter.count("a.test", session())
    await process.run_once()
    [message] = instance.published
    assert message["tls-report"]["date-range"]["start-datetime"] == f"{DAY}T00:00:00Z"
    instance.clock.forward(86_400)
    await process.run_once()
    assert len(instance.published) == 2


async def test_broker_outage_delays_reports_without_duplicates(instance):
    instance.wants("b.test")
    process = instance.process("1")
    for domain in ("a.test", "b.test"):
        process.session_counter.count(domain, session())
    await process.run_once()
    instance.next_day()
    instance.queues.down = True
    await process.run_once()
    assert instance.lines.of("tls.report_held")[0]["domain"] == "a.test"
    instance.queues.down = False
    instance.records["_smtp._tls.b.test"] = DnsAnswer(DnsStatus.FAILED)
    await process.run_once()
    await process.run_once()
    assert [message["recipient"] for message in instance.published] == ["tls@a.test"]
    restarted = instance.process("1")
    instance.wants("b.test")
    await restarted.run_once()
    assert [message["recipient"] for message in instance.published] == ["tls@a.test", "tls@b.test"]


async def test_unpublishable_report_is_dropped_after_three_days(instance):
    process = instance.process("1")
    process.session_counter.count("a.test", session())
    await process.run_once()
    instance.queues.missing.add("tls")
    instance.next_day()
    await process.run_once()
    assert list(instance.directory.glob("20*")) != []
    instance.clock.forward(3 * 86_400)
    await process.run_once()
    assert list(instance.directory.glob("20*")) == []


@pytest.mark.parametrize(("sends", "expected"), [(True, ["tls@a.test"]), (False, ["tls@a.test", "https://a.test/t"])])
async def test_https_destinations_are_published_only_to_non_outbox_queue(tmp_path, sends, expected):
    instance = Instance(tmp_path, sends=sends)
    instance.wants("a.test", "mailto:tls@a.test,https://a.test/t")
    process = instance.process("1")
    process.session_counter.count("a.test", session())
    await process.run_once()
    instance.next_day()
    await process.run_once()
    assert [message.get("recipient") or message["rua"] for message in instance.published] == expected
    assert all(("tls-report" in message) is not sends for message in instance.published)


async def test_mta_sts_fetch_failures_are_counted(instance):
    process = instance.process("1")
    process.session_counter.count_policy_failure("a.test", "sts-policy-fetch-error", "404")
    await process.run_once()
    [counts] = read_counts(instance.directory.glob("*.json")).values()
    [(failing, times)] = counts[AppliedPolicy("sts")].failures.items()
    assert (failing.result_type, failing.reason, times) == ("sts-policy-fetch-error", "404", 1)


async def test_tls_report_policies_and_failures_beyond_limit_are_dropped_and_counted(instance, monkeypatch):
    monkeypatch.setattr(session_counts, "MAX_POLICIES", 2)
    monkeypatch.setattr(session_counts, "MAX_FAILURES", 2)
    before = session_counts.DROPPED_SESSIONS._value.get()
    process = instance.process("1")
    for number in range(4):
        process.session_counter.count("a.test", session("validation-failure", reason=str(number)))
        process.session_counter.count(f"{number}.test", session())
    assert session_counts.DROPPED_SESSIONS._value.get() - before == 2 + 3
    await process.run_once()
    process.session_counter.count("b.test", session())
    assert session_counts.DROPPED_SESSIONS._value.get() - before == 2 + 3


async def test_corrupt_tls_session_count_file_is_ignored_and_failed_write_is_retried(instance):
    process = instance.process("1")
    process.session_counter.count("a.test", session())
    await process.run_once()
    [path] = instance.directory.glob("*.json")
    whole = path.read_text()
    for broken in ("", "{}", whole.replace('"format": 1', '"format": 2'), "nonsense", '{"format": 1}\n[1]'):
        path.write_text(broken)
        assert read_counts([path]) == {}
    blocked = instance.process("2")
    instance.directory.joinpath(f"{DAY}.2.unfinished").mkdir()
    blocked.session_counter.count("a.test", session())
    await blocked.run_once()
    assert instance.lines.of("tls.report_held")
    instance.directory.joinpath(f"{DAY}.2.unfinished").rmdir()
    await blocked.run_once()
    assert set(read_counts(instance.directory.glob("*.2.json"))) == {"a.test"}
