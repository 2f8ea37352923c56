"""The scripts in ``mtaq.examples`` that store mail, results and reports elsewhere, on both brokers.

Each is stopped partway through and restarted; nothing may be lost or duplicated.
"""

from __future__ import annotations

import itertools
import json
import os
import shutil
import subprocess
import xml.etree.ElementTree as ET
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import obstore
import orjson
import psycopg
import pytest
from obstore.store import S3Store

from mtaq.examples.bars import draw
from mtaq.examples.people import read_people
from mtaq.feedback.records import RESULT_TYPES, Feedback, SentMail, build_result
from mtaq.model.times import utc_now
from tests.support import s3_server
from tests.support.postgresql import PostgresServer
from tests.support.queues import Inbox
from tests.support.script_queues import ScriptQueues, mail, script_queues
from tests.support.waiting import MAX_WAIT_S, until

MESSAGE_COUNT = 300


@pytest.fixture(params=["embedded", "rabbitmq"])
async def queues(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[ScriptQueues]:
    is_embedded = request.param == "embedded"
    address = f"embedded://{tmp_path / 'queues'}" if is_embedded else request.getfixturevalue("rabbitmq").address
    async with script_queues(address) as queues:
        yield queues


async def test_inbox_to_outbox_script_forwards_each_message_once_across_restart(queues: ScriptQueues) -> None:
    forwarded = Inbox(ack=True)
    queues.broker.consume(queues.names["outbox"], prefetch=MESSAGE_COUNT, on_message=forwarded)
    await queues.put("inbox", map(mail, range(MESSAGE_COUNT)))
    for count in (1, MESSAGE_COUNT):
        async with queues.script(
            "inbox_to_outbox", "--inbox", queues.names["inbox"], "--outbox", queues.names["outbox"]
        ):
            await forwarded.wait(count)
    assert await queues.is_empty("inbox")
    assert sorted(orjson.loads(body)["message-id"] for body in forwarded.bodies) == sorted(
        f"srv.{n}" for n in range(MESSAGE_COUNT)
    )


async def test_inbox_to_maildir_script_writes_each_message_once_across_restart(
    queues: ScriptQueues, tmp_path: Path
) -> None:
    maildir = tmp_path / "Maildir"
    await queues.put("inbox", map(mail, range(MESSAGE_COUNT)))
    for count in (1, MESSAGE_COUNT):
        async with queues.script("inbox_to_maildir", "--maildir", str(maildir), "--inbox", queues.names["inbox"]):
            await until(lambda count=count: len(list(maildir.glob("new/*"))) >= count)  # type: ignore[misc]  # binds this iteration's count
    assert await queues.is_empty("inbox")
    assert sorted(file.read_bytes() for file in maildir.glob("new/*")) == sorted(
        mail(number)["mime"].encode() for number in range(MESSAGE_COUNT)
    )


async def test_restarted_newsletter_script_covers_every_recipient_with_stable_idempotency_keys(
    queues: ScriptQueues, tmp_path: Path
) -> None:
    (tmp_path / "news.json").write_text('{"mime": {"from": "a@example.org", "subject": "Dear {$name}", "text": "x"}}')
    people = [f"p{number}@example.net" for number in range(3000)]
    rows = "".join(f"{address[:-12]};{address}\n" for address in people)  # as a German spreadsheet writes it
    (tmp_path / "people.csv").write_text(f"name;email\n{rows}nobody;\n", "utf-8-sig")
    arguments = (str(tmp_path / "news.json"), str(tmp_path / "people.csv"), "--outbox", queues.names["outbox"])
    published = Inbox(ack=True)
    queues.broker.consume(queues.names["outbox"], prefetch=MESSAGE_COUNT, on_message=published)
    async with queues.script("newsletter", *arguments, status=-15):
        await published.wait(1)
    async with queues.script("newsletter", *arguments) as process:
        await process.wait()
    await until(lambda: len({orjson.loads(body)["recipient"] for body in published.bodies}) == len(people))
    found = {
        (each["recipient"], each["idempotency-key"], each["data"]["name"])
        for each in map(orjson.loads, published.bodies)
    }
    assert sorted((recipient, name) for recipient, _, name in found) == sorted((each, each[:-12]) for each in people)


@pytest.mark.parametrize(
    ("encoding", "first"), [("cp1252", ""), ("utf-8-sig", "sep=;\r\n"), ("utf-16", ""), ("utf-8", "")]
)
def test_newsletter_recipient_csv_is_read_in_every_excel_encoding(tmp_path: Path, encoding: str, first: str) -> None:
    table = f'{first}Name;E-Mail;"Größe\n(EU)"\r\n"Jörg; Änn"; jo@example.org ;5\r\n;;\r\nAnn;ann@example.org\r\n'
    (tmp_path / "people.csv").write_bytes(table.encode(encoding))
    assert list(read_people(tmp_path / "people.csv")) == [
        {"Name": "Jörg; Änn", "E-Mail": "jo@example.org", "Größe\n(EU)": "5", "email": "jo@example.org"},
        {"Name": "Ann", "E-Mail": "ann@example.org", "email": "ann@example.org"},
    ]


@pytest.fixture(scope="module")
def bucket(tmp_path_factory: pytest.TempPathFactory) -> Iterator[s3_server.S3Server]:
    """A real S3 server."""
    try:
        server = s3_server.S3Server(tmp_path_factory.mktemp("s3"))
    except s3_server.CannotInstall as error:
        pytest.skip(str(error))
    server.start()
    yield server
    server.kill()


@pytest.mark.parametrize("queues", ["embedded"], indirect=True)
async def test_inbox_to_s3_script_exits_without_aws_credentials(
    queues: ScriptQueues, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY", raising=False)
    async with queues.script("inbox_to_s3", "s3://none/none", status=2) as process:
        await process.wait()


@pytest.mark.peers
async def test_inbox_to_s3_script_stores_content_and_json_despite_s3_outage(
    queues: ScriptQueues, bucket: s3_server.S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = {"access_key_id": s3_server.ACCESS, "secret_access_key": s3_server.SECRET, "endpoint_url": bucket.endpoint}
    for name, value in (keys | {"region": "us-east-1", "allow_http": "true"}).items():
        monkeypatch.setenv(f"AWS_{name.upper()}", value)
    store = S3Store(s3_server.BUCKET, prefix=tmp_path.name)
    arguments = (f"s3://{s3_server.BUCKET}/{tmp_path.name}", "--inbox", queues.names["inbox"])

    def names() -> list[str]:
        return [found["path"] for page in store.list() for found in page]

    await queues.put("inbox", map(mail, range(MESSAGE_COUNT)))
    async with queues.script("inbox_to_s3", *arguments):
        await until(names)
    bucket.kill()
    async with queues.script("inbox_to_s3", *arguments, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert b"messages wait" in await process.stdout.readline()
    bucket.start()
    async with queues.script("inbox_to_s3", *arguments):
        await until(lambda: len(names()) == 2 * MESSAGE_COUNT)
    assert await queues.is_empty("inbox")
    contents = {name: bytes(obstore.get(store, name).bytes()) for name in names()}
    for name, content in contents.items():
        assert name.startswith("2026-03-01/")
        if name.endswith(".json"):
            metadata = json.loads(content)
            original = mail(int(metadata["message-id"].removeprefix("srv.")))
            assert contents[name.replace(".json", ".eml")] == original.pop("mime").encode()
            assert metadata == original


def result(number: int, **changes: Any) -> dict[str, Any]:
    last = {"attempt": 1, "time": "2026-03-01 12:00:00", "state": "rcptto", "result": "error", "code": 550}
    last |= {"category": "bad-mailbox", "description": "no\0body"}
    return {"recipient": "Bob@Example.net", "message-id": f"srv.{number}", "results": [last], "tags": ["a"], **changes}


async def test_results_to_postgresql_script_inserts_each_result_once(
    queues: ScriptQueues, postgresql: PostgresServer
) -> None:
    address = postgresql.create_database()
    arguments = (address, "--queue", queues.names["results"])

    def count() -> int:
        with psycopg.connect(address) as database:
            if database.execute("SELECT to_regclass('mtaq_results')").fetchone() == (None,):
                return 0
            return int(database.execute("SELECT count(*) FROM mtaq_results").fetchone()[0])  # type: ignore[index]  # always one row

    await queues.put("results", (result(number) for number in range(2 * MESSAGE_COUNT)))
    async with queues.script("results_to_postgresql", *arguments):
        await until(count)
    await queues.put("results", [result(0), result(2 * MESSAGE_COUNT, order={"n\0": 1})])
    async with queues.script("results_to_postgresql", *arguments):
        await until(lambda: count() == 2 * MESSAGE_COUNT + 1)
    assert await queues.is_empty("results")
    with psycopg.connect(address) as database:
        found = database.execute("SELECT * FROM mtaq_results WHERE properties ? 'order'").fetchone()
        assert found is not None
        assert found[2:] == (
            "Bob@Example.net", "example.net", "failed", 550, "bad-mailbox", "no\ufffdbody", 1,
            f"srv.{2 * MESSAGE_COUNT}", ["a"], {"order": {"n\ufffd": 1}},
        )  # fmt: skip


@pytest.mark.parametrize("queues", ["embedded"], indirect=True)
async def test_results_to_postgresql_script_does_not_store_feedback_as_a_delivery(
    queues: ScriptQueues, postgresql: PostgresServer
) -> None:
    address = postgresql.create_database()
    sent = SentMail(message_id="m.1", copy_id="c.1", recipient="ann@example.com", address="ann@example.com")
    results = [build_result(sent, Feedback(type, ""), utc_now()) for type in RESULT_TYPES]
    await queues.put("results", [orjson.loads(message.body) for message in results])

    def read_states() -> list[str]:
        with psycopg.connect(address) as database:
            if database.execute("SELECT to_regclass('mtaq_results')").fetchone() == (None,):
                return []
            return [state for (state,) in database.execute("SELECT state FROM mtaq_results ORDER BY state")]

    async with queues.script("results_to_postgresql", address, "--queue", queues.names["results"]):
        await until(lambda: len(read_states()) == 3)
    assert read_states() == ["complaint", "failed", "unsubscribe"]


@pytest.mark.parametrize("queues", ["embedded"], indirect=True)
async def test_results_to_postgresql_script_exits_and_keeps_result_if_table_is_unwritable(
    queues: ScriptQueues, postgresql: PostgresServer
) -> None:
    address = postgresql.create_database()
    with psycopg.connect(address) as database:
        database.execute("CREATE VIEW mtaq_results AS SELECT 1 AS id")
    await queues.put("results", [result(1)])
    async with queues.script("results_to_postgresql", address, "--queue", queues.names["results"], status=1) as process:
        await process.wait()
    [message] = await queues.take("results", 1)
    assert message.headers == {}


#: Would run a script or break the SVG unless it is escaped.
HOSTILE_TEXT = '</text><script>document.title="broken"</script>\x01\u202e"&'


def bounce(number: int, domain: str) -> dict[str, Any]:
    recipient = {"final-recipient": f"b@{domain}", "action": "failed"}
    return {"message-id": f"srv.{number}", "report": {"type": "dsn", "recipients": [recipient]}}


async def test_reports_summary_script_counts_each_report_once_and_escapes_svg_text(
    queues: ScriptQueues, tmp_path: Path
) -> None:
    chart = tmp_path / "reports.svg"
    checked = {"count": 1200, "policy_evaluated": {"dkim": "fail", "spf": "pass"}}
    record = {"row": checked, "identifiers": {"header_from": "local.example"}}
    dmarc = {"message-id": "srv.d", "report": {"type": "dmarc", "feedback": {"record": [record]}}}
    malformed = {"message-id": "srv.o", "report": {"type": "dmarc", "feedback": {"record": [{"row": "?"}]}}}
    await queues.put("reports", (bounce(number, "gone.example") for number in range(MESSAGE_COUNT)))
    async with queues.script("reports_summary", str(chart), "--queue", queues.names["reports"]):
        await until(chart.exists)
    await queues.put("reports", [bounce(0, "gone.example"), malformed, dmarc, bounce(MESSAGE_COUNT, HOSTILE_TEXT)])
    async with queues.script("reports_summary", str(chart), "--queue", queues.names["reports"]):
        await until(lambda: "local.example" in chart.read_text("utf-8"))
    assert await queues.is_empty("reports")
    texts = [element.text for element in ET.parse(chart).getroot() if element.tag.endswith("text")]
    following = dict(itertools.pairwise(texts))
    assert (following["gone.example"], following["local.example"]) == (str(MESSAGE_COUNT), "1,200")
    assert following[HOSTILE_TEXT.replace("\x01", "\ufffd").replace("\u202e", "\ufffd")] == "1"


@pytest.mark.peers
def test_report_chart_shows_hostile_text_in_browser_without_running_it(tmp_path: Path) -> None:
    if (browser := shutil.which("chromium")) is None:
        pytest.skip("install chromium (Debian package) to run this")
    chart = tmp_path / "bars.svg"
    chart.write_text(
        draw({"Mail": [(HOSTILE_TEXT, 3, 1), ("gone.example", 0, 2)], "Other": []}, ("good", "bad")), "utf-8"
    )
    command = [browser, "--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"]
    command += ["--disable-background-networking", "--disable-component-update", f"--user-data-dir={tmp_path}/profile"]
    if os.geteuid() == 0:
        command.append("--no-sandbox")  # Chromium does not start as root otherwise
    page = subprocess.run(
        [*command, "--dump-dom", chart.as_uri()], capture_output=True, text=True, timeout=MAX_WAIT_S, check=True
    ).stdout
    assert "gone.example" in page
    assert "&lt;script&gt;" in page
    assert "<script" not in page
    assert "parsererror" not in page
