"""The health assessment, from real history files and logged events."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from mtaq.admin.diagnostics.certificates import CertificateInfo
from mtaq.admin.diagnostics.health.assessment import assess
from mtaq.admin.diagnostics.health.instance_settings import combine_settings
from mtaq.admin.diagnostics.health.observation import Observation, QueueStatus, observe
from mtaq.admin.diagnostics.health.problem import Problem
from mtaq.admin.diagnostics.health.processes import ProcessHealth, WorkerHealth
from mtaq.admin.diagnostics.health.recent_mail import read_recent_mail
from mtaq.admin.diagnostics.health.resources import Disk, Resources
from mtaq.config import Settings, load
from mtaq.model.queue_message import OldestMessage, QueueDepth
from mtaq.rules.scopes import Scope
from mtaq.rules.types.pause import Pause
from mtaq.rules.types.throttle import Limits, Throttle
from mtaq.runtime.ipc.control_socket import ControlSocket
from mtaq.runtime.ipc.run_directory import RunningSupervisor, register_supervisor
from mtaq.storage.sqlite.disk_space import DiskSpace
from mtaq.telemetry import event_types
from mtaq.telemetry.event_types import Event
from mtaq.telemetry.events import format_json_line
from tests.unit.receive.fakes import event_log

HOUR_S = 3600


class Harness:
    """An idle relay whose facts a test changes."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.log = event_log()[0]
        self.log.set_level("error")
        self.depths = {name: QueueDepth(0, 1) for name in ("inbox", "outbox")}
        workers = [WorkerHealth(role, 1, "running", "up") for role in ("receive", "deliver")]
        options = [f"--rabbitmq-address=embedded://{directory}", "--rabbitmq-results=results"]
        self.seen = Observation(
            settings=load(path=None, environ={}, overrides=options),
            now=time.time(),
            processes=ProcessHealth([RunningSupervisor("run", 1, directory)], workers=workers),
            queues=QueueStatus(self.depths),
        )
        self.at = datetime.fromtimestamp(self.seen.now, UTC)

    def record(self, event: str, ago_s: float, number: int = 1, domain: str = "a.test", **fields: Any) -> None:
        """Append an event for each of *number* messages to the history."""
        process = "receive-1" if event == "message.accepted" else "deliver-1"
        record = {"at": self.at - timedelta(seconds=ago_s), "event": event, "site": f"mx.{domain}", "attempt": 1}
        with (self.directory / f"mail.20260101T000000.{process}.jsonl").open("ab") as file:
            for each in range(number):
                ids = {"message_id": f"{ago_s}.{each}", "forward_path": f"u{each}@{domain}"}
                file.write(format_json_line(record | ids | fields))

    def defer(self, state: str, ago_s: float, number: int = 1, domain: str = "a.test", **fields: Any) -> None:
        """Defer messages until an hour from now."""
        fields |= {"state": state, "reply_text": "the reply", "next_attempt_at": self.at + timedelta(hours=1)}
        self.record("delivery.deferred", ago_s, number, domain, **fields)
        self.depths["outbox"] = QueueDepth(0, 1, {9: number})

    def problems(self) -> list[Problem]:
        """Assess the relay."""
        self.seen.mail = read_recent_mail(self.directory)
        self.seen.processes.incidents = self.log.incidents.snapshot()
        problems = assess(self.seen)
        assert all(problem.title and problem.fix for problem in problems)
        return problems

    def levels(self) -> dict[str, str]:
        """Return the severity of each problem, by rule."""
        return {problem.rule: problem.level for problem in self.problems()}


@pytest.fixture
def harness(tmp_path: Path) -> Harness:
    """A relay without problems."""
    harness = Harness(tmp_path)
    assert harness.levels() == {}
    return harness


@pytest.mark.parametrize("state", ["dns", "connect", "bind"])
def test_one_stuck_message_is_a_warning_and_several_are_an_error(harness: Harness, state: str) -> None:
    harness.record("delivery.delivered", 9 * HOUR_S)
    harness.defer(state, 5 * HOUR_S)
    assert harness.levels() == {f"stuck {state}": "warning"}
    harness.defer(state, HOUR_S, 4, "b.test")
    [problem] = harness.problems()
    assert (problem.level, problem.messages) == ("error", 5)
    assert "the reply" in problem.text


def test_unreachable_smarthost_is_an_error_at_once(harness: Harness) -> None:
    """The advice is about the smarthost, not about port 25."""
    options = [f"--rabbitmq-address=embedded://{harness.directory}", "--smarthost=smarthost.test"]
    harness.seen.settings = load(path=None, environ={}, overrides=options)
    harness.defer("connect", 60, site="smarthost.test")
    [problem] = harness.problems()
    assert problem.level == "error"
    assert "25" not in problem.fix


@pytest.mark.parametrize(
    ("site", "fields", "suspects_tls"),
    [("smarthost.test", {}, True), ("smarthost.test", {"reply_code": 554}, False), ("mx.a.test", {}, False)],
)
def test_smarthost_without_greeting_may_expect_implicit_tls(harness: Harness, site, fields, suspects_tls) -> None:
    options = [f"--rabbitmq-address=embedded://{harness.directory}", "--smarthost=smarthost.test"]
    harness.seen.settings = load(path=None, environ={}, overrides=options)
    harness.defer("intro", 60, site=site, **fields)
    [problem] = harness.problems()
    assert ("delivery-secure-port" in problem.fix, "blocklist" in problem.fix) == (suspects_tls, not suspects_tls)


def test_mistyped_domain_is_not_reported_as_outage(harness: Harness) -> None:
    harness.defer("connect", 900, domain="typo.test", message_id="typo")
    harness.record("delivery.delivered", 600)
    harness.defer("connect", 300, domain="typo.test", message_id="typo", attempt=2)
    assert harness.levels() == {}


def test_warning_for_failing_site_clears_when_attempt_reaches_later_smtp_stage(harness: Harness) -> None:
    harness.record("delivery.delivered", 2, domain="b.test")
    harness.defer("connect", 1, 20)
    assert harness.levels() == {"destination connect mx.a.test": "warning"}
    harness.record("delivery.failed", 0.5, state="rcptto", concerns="recipient")
    assert harness.levels() == {}


def test_rejected_smarthost_password_is_an_error_even_if_other_routes_work(harness: Harness) -> None:
    harness.defer("auth", 60, site="smarthost.test")
    harness.record("delivery.delivered", 1)
    assert harness.levels() == {"destination auth smarthost.test": "error"}


def test_greylisting_is_reported_only_if_the_retry_fails(harness: Harness) -> None:
    """One deferral by a remote server is normal."""
    harness.defer("rcptto", 900, message_id="m")
    assert harness.levels() == {}
    harness.defer("rcptto", 300, message_id="m", attempt=2)
    assert harness.levels() == {"stuck reply": "warning"}


def test_purged_mail_is_not_stuck(harness: Harness) -> None:
    """Whether the history or only the broker shows the removal."""
    harness.defer("connect", 60, message_id="m")
    harness.record("message.purged", 30, message_id="m")
    assert harness.levels() == {}
    harness.defer("connect", 20, 20)
    harness.depths["outbox"] = QueueDepth(0, 1)
    assert harness.levels() == {}


def test_deferred_mail_count_from_truncated_history_is_reported_as_lower_bound(harness: Harness) -> None:
    harness.defer("connect", 60, 3000)
    harness.record("delivery.deferred", 50, at="never")
    [problem] = harness.problems()
    assert 0 < problem.messages < 3000
    assert "at least" in problem.text.lower()


@pytest.mark.parametrize(("code", "expected"), [("5.7.1", {"failed": "warning"}), ("5.1.1", {})])
def test_repeated_rejections_warn_unless_recipients_are_unknown(
    harness: Harness, code: str, expected: dict[str, str]
) -> None:
    harness.record("delivery.failed", 60, 5, state="rcptto", concerns="recipient", enhanced_code=code)
    assert harness.levels() == expected


@pytest.mark.parametrize(
    ("text", "is_reported"),
    [("Tenant suspended, see portal", True), ("No such user here", False), ("Mailbox is full", False)],
)
def test_rejections_without_status_code_warn_unless_they_blame_the_mailbox(harness, text, is_reported):
    harness.record("delivery.failed", 60, 5, state="rcptto", concerns="recipient", reply_code=550, reply_text=text)
    assert ("failed" in harness.levels()) == is_reported


def test_site_that_rejects_every_message_is_reported_until_it_accepts_one(harness: Harness) -> None:
    harness.record("delivery.failed", 60, 5, state="message", concerns="message")
    harness.record("delivery.delivered", 50, domain="b.test")
    assert harness.levels() == {"failed mx.a.test": "warning"}
    harness.record("delivery.delivered", 40)
    assert harness.levels() == {}


def test_delivered_bounces_do_not_hide_the_rejections_that_caused_them(harness: Harness) -> None:
    harness.record("delivery.failed", 60, 5, state="message", concerns="message")
    harness.record("delivery.delivered", 50, 5, reverse_path="")
    assert harness.levels() == {"failed": "warning"}


def test_one_rejected_message_to_many_recipients_is_not_a_series(harness: Harness) -> None:
    for number in range(1, 16):
        harness.record("delivery.failed", 60, state="message", message_id=f"relay.{'0' * 26}.{number}")
    assert harness.levels() == {}


def test_inbox_backlog_over_one_minute_of_mail_warns(harness: Harness) -> None:
    harness.record("message.accepted", 300, 5, queue="inbox")
    harness.record("message.accepted", 10, 3, queue="inbox")
    harness.depths["inbox"] = QueueDepth(3, 1)
    assert harness.levels() == {}
    harness.depths["inbox"] = QueueDepth(4, 1)
    assert harness.levels() == {"inbox": "warning"}


@pytest.mark.parametrize(("age_s", "expected"), [(50, []), (70, [True])])
def test_one_unacknowledged_message_is_reported_after_a_minute(harness, age_s, expected):
    harness.record("message.accepted", 300, 5, queue="inbox")  # stored by the script long ago
    oldest = OldestMessage("held.1", harness.seen.now - age_s)
    harness.depths["inbox"] = QueueDepth(0, 1, unacked=1, unacked_ids=frozenset({"held.1"}), oldest=oldest)
    assert ["held.1" in problem.text for problem in harness.problems()] == expected


def test_stuck_inbox_message_is_inferred_from_unacked_count(harness):
    harness.record("message.accepted", 100, queue="inbox", message_id="stuck")
    harness.record("message.accepted", 30, queue="inbox", message_id="later")
    harness.depths["inbox"] = QueueDepth(0, 1, unacked=1)
    assert harness.levels() == {}
    harness.record("delivery.delivered", 29, message_id="later.1")
    assert ["stuck.1" in problem.text for problem in harness.problems()] == [True]


def test_stale_unacked_count_does_not_flag_mail_that_script_consumed(harness):
    harness.record("message.accepted", 100, queue="inbox", message_id="kept")
    harness.record("message.accepted", 4, queue="inbox", message_id="later")
    harness.record("delivery.delivered", 3, message_id="later.1")
    harness.depths["inbox"] = QueueDepth(0, 1, unacked=1)
    assert harness.levels() == {}


def test_dead_letters_and_unread_results_are_reported(harness: Harness) -> None:
    harness.log.write(event_types.OUTBOX_DEAD, reason="no recipient")
    harness.depths |= {"dead": QueueDepth(2, 0), "results": QueueDepth(20, 0)}
    [problem] = harness.problems()
    assert "mtaq queue peek dead" in problem.fix
    assert "no recipient" not in problem.text  # that message may be gone, and scripts log no reason
    harness.depths |= {"dead": QueueDepth(0, 0), "results": QueueDepth(1882, 0)}
    assert harness.levels() == {"unread results": "warning"}


def test_failed_proxy_is_reported_at_once(harness: Harness) -> None:
    harness.log.write(event_types.DELIVERY_PROXY_FAILED, egress_source="192.0.2.21", reason="192.0.2.21 is unavailable")
    [problem] = harness.problems()
    assert (problem.rule, "192.0.2.21" in problem.text) == ("delivery.proxy_failed", True)
    harness.record("delivery.delivered", -3600, egress_source="192.0.2.22")
    assert harness.problems()
    harness.record("delivery.delivered", -3601, egress_source="192.0.2.21")
    assert harness.problems() == []


def test_settings_of_other_containers_count_except_for_their_addresses() -> None:
    def settings(**environ: str) -> Settings:
        return load(path=None, environ={f"MTAQ_{key}": value for key, value in environ.items()}, overrides=[])

    own = settings(RABBITMQ_DEAD="own")
    other = settings(RABBITMQ_DEAD="other", RABBITMQ_LOCAL="local", RABBITMQ_ADDRESS="amqp://other.test/")
    queues = combine_settings(own, [other]).queues
    assert (queues.rabbitmq_dead, queues.rabbitmq_local) == ("own", "local")
    assert queues.rabbitmq_address == own.queues.rabbitmq_address


@pytest.mark.real_time
@pytest.mark.parametrize("store_error", ["", "not mounted"])
async def test_container_without_the_store_volume_reports_what_the_relay_sees(tmp_path: Path, store_error: str) -> None:
    disk = Disk("storage-address", tmp_path / "store", DiskSpace(0, 1000), 10**6)

    async def answer(request: dict[str, Any]) -> dict[str, Any]:
        return Resources([], [disk], store_error).to_json() if request["command"] == "resources" else {}

    options = [f"--{key}-directory={tmp_path}" for key in ("data", "run")]
    options += [f"--rabbitmq-address=embedded://{tmp_path}/queue", f"--storage-address=dir://{disk.directory}"]
    with register_supervisor(tmp_path, "receive"):
        socket = ControlSocket(tmp_path / "receive.sock", answer)
        await socket.start()
        observation = await observe(load(path=None, environ={}, overrides=options))
        await socket.close()
    assert (observation.store_error, observation.disks) == (store_error, [disk])


def test_route_problem_is_reported_instead_of_the_deferrals_it_causes(harness: Harness) -> None:
    harness.log.write(event_types.DELIVERY_TOKEN_FAILED, route="office", reason="connection refused")
    harness.defer("auth", 60, 20)
    assert harness.levels() == {"token office": "error"}
    harness.log.write(event_types.DELIVERY_TOKEN_RESTORED, route="office")
    harness.seen.rules = {"pauses": [Pause(scope=Scope(), route="office", automatic=True, created_at=harness.at)]}
    assert harness.levels() == {"route office": "error"}
    harness.seen.rules = {"pauses": [Pause(scope=Scope(), route="office", created_at=harness.at)]}
    assert harness.levels() == {"stuck auth": "error", "pauses": "warning"}


def test_route_paused_for_one_sender_is_reported_as_error(harness: Harness):
    pause = Pause(scope=Scope(), route="ses", sender="ada@example.org", automatic=True, created_at=harness.at)
    harness.seen.rules = {"pauses": [pause]}
    assert harness.levels() == {"route ses for ada@example.org": "error"}


def test_backoff_is_reported_until_the_limit_has_recovered(harness: Harness) -> None:
    """Each site has its own warning."""
    harness.log.incidents.add("delivery.backoff", {"site": "mx.a.test", "reply_code": 421, "reply_text": "slow down"})
    assert harness.levels() == {"backoff mx.a.test": "warning"}
    harness.seen.now += HOUR_S
    assert harness.levels() == {}


def test_pauses_and_automatic_throttles_are_reported(harness: Harness) -> None:
    """An operator's own throttle is not a problem."""
    limits, scope = Limits(messages_per_minute=1), Scope(site="mx.a.test")
    rules: dict[str, Any] = {"throttles": [Throttle(scope=scope, limits=limits, created_at=harness.at)]}
    harness.seen.rules = rules
    assert harness.levels() == {}
    rules["throttles"].append(Throttle(scope=scope, limits=limits, created_at=harness.at, automatic=True))
    rules["pauses"] = [Pause(scope=Scope(), tag="spring", created_at=harness.at)]
    assert harness.levels() == {"pauses": "warning", "flood mx.a.test": "warning"}
    rules["pauses"].append(Pause(scope=Scope(), created_at=harness.at))
    assert harness.levels()["pauses"] == "error"


@pytest.mark.parametrize(
    "event",
    [
        event_types.LOGIN_BACK_END_LOST, event_types.SPAM_FILTER_LOST, event_types.WORKER_DIED, event_types.HOOK_FAILED,
        event_types.CERTIFICATE_REFUSED, event_types.SPOOL_HELD, event_types.DELIVERY_HELD,
    ],
    ids=lambda event: event.name,
)  # fmt: skip
def test_warning_for_logged_failure_expires_after_an_hour(harness: Harness, event: Event) -> None:
    harness.log.write(event, reason="no answer")
    assert harness.levels() == {event.name: "warning"}
    harness.seen.now += HOUR_S
    assert harness.levels() == {}


@pytest.mark.parametrize(
    ("lost", "restored"),
    [(event_types.JOURNAL_LOST, event_types.JOURNAL_RESTORED), (event_types.STATE_LOST, event_types.STATE_RESTORED)],
    ids=["journal", "database"],
)
def test_outage_is_reported_until_service_is_restored(harness: Harness, lost: Event, restored: Event) -> None:
    harness.log.write(lost, reason="disk full")
    harness.seen.now += HOUR_S
    assert list(harness.levels()) == [f"away {lost.name}"]
    harness.log.write(restored)
    assert harness.levels() == {}


def test_broker_outage_is_listed_first_but_not_reported_during_startup(harness: Harness) -> None:
    harness.seen.processes.workers = [WorkerHealth("deliver", 1, "starting", "down")]
    assert harness.levels() == {}
    harness.seen.processes.workers.append(WorkerHealth("receive", 1, "running", "blocked"))
    harness.depths["inbox"] = QueueDepth(7, 0)
    assert list(harness.levels()) == ["away broker", "inbox"]


@pytest.mark.parametrize(("free_mb", "level"), [(300, "error"), (1500, "warning"), (4000, None)])
def test_low_disk_space_warns_before_mail_is_rejected(harness: Harness, free_mb: int, level: str | None) -> None:
    harness.seen.disks = [Disk("data-directory", harness.directory, DiskSpace(free_mb << 20, 256 << 20), 100 << 30)]
    assert harness.levels().get("disk data-directory") == level


def test_certificate_warns_two_weeks_before_expiry(harness: Harness) -> None:
    harness.seen.certificates = [
        CertificateInfo(f"{days}.pem", harness.at + timedelta(days=days)) for days in (-1, 10, 20)
    ]
    assert harness.levels() == {"end -1.pem": "error", "end 10.pem": "warning"}
