"""Routing of reports (bounces, DMARC and others) sent to local addresses."""

from __future__ import annotations

import asyncio
from typing import Any

import orjson
import pytest

from mtaq.model.address import Address
from mtaq.model.queue_message import INBOX_TYPE, REPORT_TYPE
from mtaq.protocols.smtp.server_events import MailTransaction
from mtaq.receive import reports
from mtaq.receive.intake import Intake, IntakeOptions
from tests.unit.protocols.reports.mails import AGGREGATE, aggregate_mail, dsn_mail
from tests.unit.receive.fakes import NOW, PromptBroker, State, event_log, facts, no_evidence, policy

pytestmark = pytest.mark.compiled

OURS = Address("bounces", "local.example")
VERP = Address("bounces+gone=remote.example", "local.example")
GRACE = Address("grace", "example.com")
ARCHIVE = Address("archive", "local.example")
PLAIN = b"Subject: hello\r\n\r\nhello\r\n"


class Broker(PromptBroker):
    """A broker that summarizes what was published."""

    def routes(self) -> list[tuple[str, str, str, str | None]]:
        """Return the queue, AMQP type, recipient and report type of each message."""
        found = []
        for queue, queue_message in self.messages:
            message = orjson.loads(queue_message.body)
            found.append((queue, queue_message.type, message["recipient"], message.get("report", {}).get("type")))
        return found


async def submit(
    content: bytes,
    *recipients: Address,
    archive: str = "",
    broker_max_bytes: int | None = None,
    envelope: Address | None = None,
    **queues: Any,
) -> tuple[int, Broker, list[dict[str, Any]]]:
    """Accept a message, and return the reply code, the broker and the log."""
    publisher, state = Broker(), State()
    state.local |= {OURS, VERP, ARCHIVE}
    events, lines = event_log()
    options = IntakeOptions(**{"inbox": "inbox", "local": "local", "reports": "reports", **queues}, server_id="test",
                            broker_max_bytes=broker_max_bytes)  # fmt: skip
    intake = Intake(options, broker=publisher, state=state, rejected_mail=no_evidence(publisher), events=events,
                    clock=lambda: NOW)  # fmt: skip
    mail_transaction = MailTransaction(reverse_path=envelope, size_bytes=None, body="8bitmime", smtputf8=False)
    mail_transaction.forward_paths.extend(recipients)
    port_policy = policy(**({"smtp_archive": archive} if archive else {}))
    reply = await intake.accept(mail_transaction, content, facts(port_policy))
    return reply.code, publisher, lines.records


async def test_dsn_goes_to_reports_queue_only_for_its_local_recipient() -> None:
    code, published, _ = await submit(dsn_mail(), OURS, GRACE)
    assert code == 250
    assert published.routes() == [
        ("reports", REPORT_TYPE, str(OURS), "dsn"),
        ("inbox", INBOX_TYPE, str(GRACE), None),
    ]


@pytest.mark.parametrize(
    ("queues", "queue"), [({"reports": None}, "local"), ({"reports": None, "local": None}, "inbox")]
)
async def test_reports_fall_back_to_local_queue_then_inbox(queues: dict[str, None], queue: str) -> None:
    _, published, _ = await submit(dsn_mail(), OURS, **queues)
    assert published.routes() == [(queue, INBOX_TYPE, str(OURS), "dsn")]


async def test_reports_are_kept_when_other_mail_is_discarded() -> None:
    _, published, _ = await submit(dsn_mail(), OURS, local=None, inbox=None)
    assert published.routes() == [("reports", REPORT_TYPE, str(OURS), "dsn")]
    _, published, _ = await submit(PLAIN, OURS, local=None, inbox=None)
    assert published.routes() == []


async def test_ordinary_local_mail_has_no_report_property() -> None:
    _, published, lines = await submit(PLAIN, OURS)
    assert published.routes() == [("local", INBOX_TYPE, str(OURS), None)]
    assert [line["event"] for line in lines] == ["message.accepted"]


async def test_archive_copy_is_not_treated_as_report() -> None:
    _, published, _ = await submit(dsn_mail(), OURS, archive=str(ARCHIVE))
    assert published.routes() == [
        ("reports", REPORT_TYPE, str(OURS), "dsn"),
        ("local", INBOX_TYPE, str(ARCHIVE), None),
    ]
    _, published, _ = await submit(dsn_mail(), GRACE, archive=str(ARCHIVE))
    assert [route[0] for route in published.routes()] == ["local", "inbox"]


async def test_verp_is_decoded_only_with_one_local_recipient() -> None:
    for recipients, named in (([VERP], "gone@remote.example"), ([VERP, OURS], None)):
        _, published, _ = await submit(dsn_mail(), *recipients)
        assert orjson.loads(published.messages[0][1].body)["report"].get("verp") == named


async def test_recognized_report_is_logged_and_counted() -> None:
    before = reports.REPORTS_RECOGNIZED.labels("dmarc")._value.get()
    _, published, lines = await submit(aggregate_mail(), OURS, envelope=GRACE)
    [line] = [line for line in lines if line["event"] == "report.recognised"]
    assert (line["report"], line["reverse_path"], line["forward_path"]) == ("dmarc", str(GRACE), str(OURS))
    assert published.messages[0][1].correlation_id == f"{line['message_id']}.1"
    assert reports.REPORTS_RECOGNIZED.labels("dmarc")._value.get() == before + 1


async def test_report_is_accepted_as_ordinary_mail_if_parser_crashes(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*_: object, **__: object) -> None:
        raise RuntimeError("oh")

    monkeypatch.setattr(reports, "parse_report", broken)
    code, published, lines = await submit(dsn_mail(), OURS)
    assert (code, published.routes()) == (250, [("local", INBOX_TYPE, str(OURS), None)])
    assert "bug" in [line["event"] for line in lines]


RECORD = AGGREGATE[AGGREGATE.index(b"<record>") : AGGREGATE.index(b"</feedback>")]
LONG = aggregate_mail(AGGREGATE.replace(RECORD, RECORD * 2000))


@pytest.mark.slow
@pytest.mark.parametrize("room", [20, 100, 5000, 200_000])
async def test_report_property_is_truncated_to_fit_broker_limit(room: int) -> None:
    max_bytes = reports.JSON_OVERHEAD_BYTES + (len(LONG) + 2) // 3 * 4 + room
    code, published, _ = await submit(LONG, OURS, broker_max_bytes=max_bytes)
    assert code == 250
    ((queue, queue_message),) = published.messages
    assert len(queue_message.body) <= max_bytes
    assert queue == ("local" if room < reports.MIN_REPORT_BYTES else "reports")
    report = orjson.loads(queue_message.body).get("report", {})
    assert len(orjson.dumps(report)) <= room
    assert report.get("truncated") is (None if queue == "local" else True)


@pytest.mark.slow
async def test_concurrent_large_reports_are_all_parsed() -> None:
    done = await asyncio.gather(*(submit(LONG, OURS) for _ in range(8)))
    assert [published.routes()[0][0] for _, published, _ in done] == ["reports"] * 8
