"""Running message checks concurrently and isolating their failures."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Collection
from dataclasses import replace
from typing import Any

import pytest

from mtaq.config.message_checks import CHECKS, Check
from mtaq.receive import checks as module
from mtaq.receive.check_report import CheckReport
from mtaq.receive.checks import CheckRunner
from tests.support.waiting import MAX_WAIT_S, until
from tests.unit.receive.checking import CONTENT, HAM, ORIGIN, RECORDS, Dns, Filter
from tests.unit.receive.fakes import Lines, event_log

pytestmark = pytest.mark.compiled


async def run(
    wanted: Collection[Check] = CHECKS, *, dns: Dns | None = None, spam: Filter | None = None, **options: Any
) -> tuple[CheckReport, Lines]:
    """Check a message, and return the report and the log."""
    events, lines = event_log()
    checks = CheckRunner(dns or Dns(), events=events, timeout_s=options.get("timeout_s", 20.0))
    content, origin = options.get("content", CONTENT), options.get("origin", ORIGIN)
    return await checks.run(content, origin, wanted, spam=spam or Filter()), lines


def results_by_check(report: CheckReport) -> dict[str, str]:
    """Return the result of each check."""
    return {check: items[0][check] for check, items in report.items.items()}


async def test_all_checks_are_reported_in_fixed_order() -> None:
    report, _ = await run(("spam", "arc", "iprev", "spf", "dmarc", "dkim"))
    assert list(results_by_check(report).items()) == [
        ("spf", "pass"),
        ("dkim", "none"),
        ("dmarc", "pass"),
        ("arc", "none"),
        ("iprev", "pass"),
        ("spam", "ham"),
    ]
    assert report.to_json()[2]["aligned"] == {"spf": True, "dkim": False}
    assert [verdict.method for verdict in report.verdicts()] == ["spf", "dkim", "dmarc", "arc", "iprev", "x-spam"]
    assert report.log_fields() == results_by_check(report)


async def test_dmarc_runs_spf_and_dkim_without_reporting_them() -> None:
    report, _ = await run(("dmarc",))
    assert results_by_check(report) == {"dmarc": "pass"}


async def test_only_enabled_checks_run() -> None:
    dns, spam = Dns(), Filter()
    report, _ = await run(("arc",), dns=dns, spam=spam)
    assert (results_by_check(report), dns.asked, spam.seen) == ({"arc": "none"}, [], [])
    assert (await run((), dns=dns))[0].to_json() == []


async def test_only_dkim_arc_and_spam_checks_run_without_client_ip() -> None:
    report, _ = await run(origin=replace(ORIGIN, client_ip=None))
    assert list(results_by_check(report)) == ["dkim", "arc", "spam"]


async def test_spam_check_is_skipped_without_filter() -> None:
    events, _ = event_log()
    report = await CheckRunner(Dns(), events=events).run(CONTENT, ORIGIN, ("spam", "arc"))
    assert results_by_check(report) == {"arc": "none"}


async def test_dns_timeout_affects_only_dependent_checks() -> None:
    dns = Dns(silent=frozenset(("example.org",)))
    report, lines = await run(dns=dns, timeout_s=0.05)
    assert results_by_check(report) == {
        "spf": "temperror",
        "dkim": "none",
        "dmarc": "temperror",
        "arc": "none",
        "iprev": "pass",
        "spam": "ham",
    }
    assert report.to_json()[0] == {"spf": "temperror", "reason": "timed out"}
    undecided = [(line["check"], line["reason"]) for line in lines.records if line["event"] == "check.undecided"]
    assert undecided == [("spf", "timed out"), ("dmarc", "timed out")]


async def test_spam_filter_timeout_does_not_affect_other_checks() -> None:
    report, _ = await run(spam=Filter(None), timeout_s=0.05)
    assert results_by_check(report)["spam"] == "temperror"
    assert results_by_check(report)["dmarc"] == "pass"


async def test_dns_failure_is_temperror_and_logged() -> None:
    report, lines = await run(("spf", "dmarc"), dns=Dns(failing=frozenset(("example.org",))))
    assert results_by_check(report) == {"spf": "temperror", "dmarc": "temperror"}
    assert [line["check"] for line in lines.records] == ["spf", "dmarc"]


@pytest.mark.parametrize(
    ("broken", "check"),
    [
        ("check_spf", "spf"),
        ("check_iprev", "iprev"),
        ("check_arc", "arc"),
        ("check_dkim", "dkim"),
        ("find_policy", "dmarc"),
        ("evaluate_dmarc", "dmarc"),
    ],
)
async def test_exception_in_check_is_logged_and_becomes_temperror(
    broken: str, check: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def breaking(*_: object, **__: object) -> None:
        raise RuntimeError("broken")

    monkeypatch.setattr(module, broken, breaking)
    report, lines = await run()
    hit = {check, "dmarc"} if check in ("dkim", "spf") else {check}
    assert {name for name, word in results_by_check(report).items() if word == "temperror"} == hit
    assert [line["event"] for line in lines.records].count("bug") == 1


async def test_dmarc_without_policy_is_none_even_if_spf_crashes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "check_spf", lambda **_: 1 / 0)
    records = {key: value for key, value in RECORDS.items() if key[0] != "_dmarc.example.org"}
    report, _ = await run(("dmarc",), dns=Dns(records))
    assert results_by_check(report) == {"dmarc": "none"}


async def test_cancellation_leaves_no_tasks_behind() -> None:
    before = asyncio.all_tasks()
    running = asyncio.create_task(run(dns=Dns(silent=frozenset(("example.org",)))))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    for _ in range(5):
        await asyncio.sleep(0)
    assert asyncio.all_tasks() == before


async def test_large_messages_are_parsed_in_a_limited_number_of_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    at_once, peak, lock = 0, 0, threading.Lock()
    read = module._parse_signatures

    def counted(content: bytes, stored: None, *, dkim: bool, arc: bool) -> Any:
        nonlocal at_once, peak
        assert threading.current_thread() is not threading.main_thread()
        with lock:
            at_once += 1
            peak = max(peak, at_once)
        try:
            return read(content, stored, dkim=dkim, arc=arc)
        finally:
            with lock:
                at_once -= 1

    monkeypatch.setattr(module, "_parse_signatures", counted)
    events, _ = event_log()
    checks = CheckRunner(Dns(), events=events)
    content = CONTENT + b"x" * 76 * 1000 + b"\r\n"
    reports = await asyncio.gather(*(checks.run(content, ORIGIN, ("dkim", "arc", "dmarc")) for _ in range(20)))
    assert {tuple(results_by_check(report).items()) for report in reports} == {
        (("dkim", "none"), ("dmarc", "pass"), ("arc", "none"))
    }
    assert 1 <= peak <= module.MAX_PARSER_THREADS


async def test_timed_out_parser_thread_holds_its_slot_until_it_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    held, began = threading.Event(), threading.Event()

    def held_up(*_: object, **__: object) -> None:
        began.set()
        held.wait(MAX_WAIT_S)

    monkeypatch.setattr(module, "_parse_signatures", held_up)
    monkeypatch.setattr(module, "is_large", lambda _: True)
    events, _ = event_log()
    checks = CheckRunner(Dns(), events=events, timeout_s=0.05)
    try:
        results = await asyncio.gather(*(checks.run(CONTENT, ORIGIN, ("dkim",)) for _ in range(3)))
        assert [results_by_check(report) for report in results] == [{"dkim": "temperror"}] * 3
        assert began.is_set()
        assert checks._thread_slots.locked()
    finally:
        held.set()
    await until(lambda: not checks._thread_slots.locked())


async def test_spam_filter_gets_unmodified_content() -> None:
    spam = Filter(HAM)
    await run(("spam",), spam=spam)
    assert spam.seen == [CONTENT]


@pytest.mark.parametrize(("check", "name"), [("spam", "client.test"), ("iprev", "client.test"), ("spf", "")])
async def test_client_reverse_dns_is_looked_up_only_for_spam_and_iprev_checks(check: Check, name: str) -> None:
    report, _ = await run([check])
    assert report.client_name == name
    assert list(report.results) == [check]


async def test_spam_check_does_not_depend_on_reverse_dns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CLIENT_NAME_TIMEOUT_S", 0)
    report, _ = await run(["spam"], dns=Dns(silent=frozenset({"7.100.51.198.in-addr.arpa"})), timeout_s=3600)
    assert (results_by_check(report), report.client_name) == ({"spam": "ham"}, "")
