"""``POST /api/v1/inject`` on the embedded queue."""

import base64
import contextlib
import email
import email.policy
from types import SimpleNamespace

import httpx
import orjson
import pytest

from mtaq.admin import submission
from mtaq.client import connect
from mtaq.config import load
from mtaq.console.app import create_app
from mtaq.console.console import Console
from mtaq.console.mail.index import MailIndex
from mtaq.model.copies import identify_body
from mtaq.model.outbox import decode_outbox
from mtaq.model.queue_message import INBOX_TYPE, QueueSpec
from mtaq.model.times import utc_now
from mtaq.storage.history.pending import PendingMessage, fold_pending, read_history
from mtaq.templating.render import add_link_variable, render_message
from tests.support.waiting import until
from tests.unit.receive.fakes import event_log

RAW = {"envelope": "me@example.org", "mime": "From: me@example.org\r\nSubject: hello\r\n\r\nit works\r\n"}


@pytest.fixture
async def start(tmp_path):
    """Start a console with the given options, and create a token named "shop" with the ``send`` scope."""

    async def start(*options):
        address = f"embedded://{tmp_path}/queue"
        directories = [f"--{name}-directory={tmp_path}" for name in ("data", "run")]
        settings = load(path=None, environ={}, overrides=[*directories, f"--rabbitmq-address={address}", *options])
        events = event_log()[0]
        console = Console(settings, events)
        await console.start()
        stack.push_async_callback(console.stop)
        broker = console._state.queues.broker
        await until(lambda: console._state.queues.depths)  # the first poll follows the connection
        await broker.declare([QueueSpec(name=name) for name in ("inbox", "outbox", "dead", "journal")])
        transport = httpx.ASGITransport(create_app(console, events), client=("192.0.2.7", 4711))
        http = await stack.enter_async_context(
            httpx.AsyncClient(transport=transport, base_url="http://localhost/api/v1")
        )
        token = (await http.post("tokens", json={"name": "shop", "scopes": ["send"]})).json()["token"]

        async def inject(message, **headers):
            return await http.post("inject", json=message, headers={"Authorization": f"Bearer {token}", **headers})

        async def scan(queue):
            messages = []
            await broker.scan(queue, messages.append)
            return messages

        return SimpleNamespace(http=http, inject=inject, scan=scan, address=address, console=console)

    async with contextlib.AsyncExitStack() as stack:
        yield start


def parse(queue_message):
    return email.message_from_string(orjson.loads(queue_message.body)["mime"], policy=email.policy.default)


@pytest.mark.parametrize("queue", ["inbox", "outbox"])
async def test_bcc_header_is_removed(start, queue):
    api = await start(f"--www-inject-queue={queue}")
    mime = "BCC: bob@example.com,\r\n eve@example.com\r\nSubject: hello\r\n\r\nBcc: in the body\r\n"
    await api.inject(RAW | {"recipients": ["ann@example.com", "bob@example.com"], "mime": mime})
    copies = await api.scan(queue)
    assert [parse(copy).get_payload() for copy in copies] == ["Bcc: in the body\r\n"] * 2
    assert not any(b"eve@" in copy.body for copy in copies)


async def test_missing_date_and_message_id_are_added(start):
    api = await start()
    await api.inject(RAW | {"recipient": "you@example.com", "envelope": "me@bücher.example"})
    [mail] = map(parse, await api.scan("outbox"))
    assert mail["Date"].datetime is not None
    assert mail["Message-ID"].endswith("@xn--bcher-kva.example>")
    assert (mail["Subject"], mail.get_content()) == ("hello", "it works\r\n")


@pytest.mark.parametrize(
    "message",
    [
        {"mime": "date: Sun, 01 Mar 2026 12:00:00 +0000\r\nMessage-Id: <1@example.org>\r\n\r\nx"},
        {"mime": "DKIM-Signature: v=1; h=from:date:message-id; b=x\r\n\r\nx"},
        {"mime": "Subject: x\r\n\r\nx", "headers": {"prepend": {"date": "x"}, "append": {"Message-ID": "<1@x>"}}},
        {"mime": {"text": "x"}},
    ],
    ids=["present", "signed as absent", "added by edits", "composed at delivery"],
)
async def test_injected_content_is_unchanged_if_no_header_must_be_added(start, message):
    api = await start()
    await api.inject(RAW | message | {"recipient": "you@example.com"})
    assert [orjson.loads(each.body)["mime"] for each in await api.scan("outbox")] == [message["mime"]]


async def test_each_of_a_thousand_recipients_gets_one_copy(start):
    api = await start()
    recipients = [f"p{number}@example.com" for number in range(1000)]
    responses = [await api.inject(RAW | {"recipients": recipients}, **{"Idempotency-Key": "k"}) for _ in range(2)]
    ids = responses[0].json()["ids"]
    assert responses[1].json()["ids"] == ids
    queued = await api.scan("outbox")
    copies = [orjson.loads(each.body) for each in queued]
    assert sorted((copy["message-id"], copy["recipient"]) for copy in copies) == sorted(
        zip(ids, recipients, strict=True)
    )
    assert sorted(identify_body(each.publish_id, each.body).id for each in queued) == sorted(set(ids))
    assert not any("recipients" in copy for copy in copies)  # recipients must not learn of each other
    assert len({copy["mime"] for copy in copies}) == 1


async def test_duplicate_recipients_get_one_copy_and_idempotency_key_spans_requests(start):
    api = await start()
    for recipients in (["Ann <ann@example.com>", "ann@EXAMPLE.com"], ["bob@example.com"]):
        response = await api.inject(RAW | {"recipients": recipients}, **{"Idempotency-Key": "k"})
        assert len(response.json()["ids"]) == 1
    assert len(await api.scan("outbox")) == 2


async def test_invalid_recipients_queue_nothing(start):
    api = await start()
    for changes in (
        {"recipients": []},
        {"recipients": "ann@example.com"},
        {"recipients": ["ann@example.com", "not an address"]},
        {"recipients": ["ann@example.com", ""]},
        {"recipients": ["ann@example.com", None]},
        {"recipients": [f"p{number}@example.com" for number in range(1001)]},
        {"recipients": ["ann@example.com"], "recipient": "bob@example.com"},
        {"recipients": [f"p{number}@example.com" for number in range(1000)], "mime": "\r\n" + "x" * 300_000},
    ):
        response = await api.inject(RAW | changes)
        assert (response.status_code, response.json()["field"]) == (422, "recipients")
    assert await api.scan("outbox") == []


async def test_recipients_is_treated_as_custom_property_if_recipient_is_also_given(start):
    api = await start()
    await api.inject(RAW | {"recipient": "ann@example.com", "recipients": 250})
    assert [orjson.loads(each.body)["recipients"] for each in await api.scan("outbox")] == [250]


async def test_quota_counts_every_recipient(start):
    api = await start()
    assert (await api.http.post("sender-permissions", json={"token": "shop", "per_day": 3})).is_success
    message = RAW | {"recipients": ["ann@example.com", "bob@example.com"]}
    assert [(await api.inject(message)).status_code for _ in range(2)] == [202, 429]
    assert len(await api.scan("outbox")) == 2


async def test_inbox_script_gets_rendered_mail_and_real_client_details(start):
    api = await start("--www-inject-queue=inbox")
    mime = {"from": "me@example.org", "subject": "For {$recipient}", "html": "<p>{$sum}</p>"}
    message = {"recipients": ["ann@example.com", "bob@example.com"], "mime": mime, "data": {"sum": "{$x}"}}
    assert (await api.inject(message | {"http": {"authentication": "admin"}})).status_code == 202
    assert await api.scan("outbox") == []
    assert [each.type for each in await api.scan("inbox")] == [INBOX_TYPE] * 2
    async with connect(api.address) as queues:
        messages = queues.consume("inbox")
        for _ in range(2):
            async with await anext(messages) as received:
                assert received["http"] == {"authentication": "shop", "remote-ip": "192.0.2.7", "remote-port": 4711}
                assert received["extracted"]["subject"] == received.email()["Subject"] == f"For {received.recipient}"
                assert (received.text.strip(), "data" in received) == ("{$x}", False)


async def test_large_mail_is_stored_once_and_stays_readable(start, tmp_path):
    (tmp_path / "store").mkdir()
    (tmp_path / "store" / ".mtaq-store").touch()
    storage = f"dir://{tmp_path}/store"
    api = await start("--www-inject-queue=inbox", f"--storage-address={storage}")
    text = "0123456789\r\n" * 30_000
    message = {"recipients": [f"p{number}@example.com" for number in range(800)], "mime": f"Subject: x\r\n\r\n{text}"}
    response = await api.inject(message)
    assert response.status_code == 202, response.text
    assert len({orjson.loads(each.body)["key"] for each in await api.scan("inbox")}) == 1
    async with connect(api.address, storage=storage) as queues, await anext(queues.consume("inbox")) as received:
        assert received.text == text
        assert received.email()["Message-ID"]
        received.content = b"Content-Type: text/html\r\n\r\n<p>new</p><blockquote>old</blockquote>"
        assert (received.reply_text, received.attachments) == ("new", [])


async def test_mail_injected_into_inbox_is_tracked_as_awaiting_consumer_script(start, tmp_path):
    api = await start("--www-inject-queue=inbox")
    [id] = (await api.inject(RAW | {"recipient": "ann@example.com"})).json()["ids"]
    records = list(read_history(tmp_path / "history"))
    [pending] = map(PendingMessage.from_record, fold_pending(records, utc_now(), "inbox", "outbox"))
    assert (pending.is_awaiting_script, pending.target) == (True, (id, ""))
    with contextlib.closing(MailIndex(tmp_path / "other.db")) as index:
        index.add(records)
        assert [tuple(row) for row in index.query("SELECT cause, owner FROM messages")] == [("script", "token:shop")]


ANN, BOB = "ann@example.com", "bob@example.com"
OFFER = {"envelope": "me@example.org", "recipients": [ANN, BOB], "mime": {"to": ANN, "cc": BOB, "text": "hi"}}


def parse_as_delivered(queue_message):
    message = decode_outbox(queue_message.body)
    if message.template is not None:
        message = add_link_variable(message, f"https://example.org/{message.recipient}")
        message = render_message(message, now=utc_now(), fetch=lambda key: b"")
    return email.message_from_bytes(message.content, policy=email.policy.default)


def make_store(tmp_path):
    (tmp_path / "store").mkdir()
    (tmp_path / "store" / ".mtaq-store").touch()
    return f"dir://{tmp_path}/store"


@pytest.mark.slow
@pytest.mark.parametrize("queue", ["inbox", "outbox"])
@pytest.mark.parametrize(
    ("mime", "id_count"),
    [
        ({}, 1),
        ({"text": "{$name}, the intended recipient"}, 1),
        ({"text": "For {$recipient}"}, 2),
        ({"to": None, "cc": None}, 2),
    ],
)
async def test_copies_share_message_id_unless_personalized(start, queue, mime, id_count):
    api = await start(f"--www-inject-queue={queue}")
    for _ in range(2):
        await api.inject(OFFER | {"mime": OFFER["mime"] | mime, "data": {"name": "Ann"}})
    assert len({parse_as_delivered(copy)["Message-ID"] for copy in await api.scan(queue)}) == 2 * id_count


@pytest.mark.parametrize("bcc", ["Bob <BOB@example.com>", [{"address": BOB}], "{$copy}", [], ""])
async def test_bcc_among_recipients_is_accepted_and_hidden(start, bcc):
    api = await start()
    response = await api.inject(OFFER | {"mime": {"to": ANN, "text": "hi", "Bcc": bcc}, "data": {"copy": BOB}})
    assert response.status_code == 202
    assert [BOB in str(parse_as_delivered(copy)).lower() for copy in await api.scan("outbox")] == [False, False]


@pytest.mark.parametrize("bcc", ["eve@example.com", [BOB, "eve@example.com"], "nonsense"])
async def test_bcc_that_would_get_no_copy_is_rejected(start, bcc):
    api = await start()
    response = await api.inject(OFFER | {"mime": OFFER["mime"] | {"bcc": bcc}})
    assert (response.status_code, response.json()["field"], await api.scan("outbox")) == (422, "mime", [])


@pytest.mark.slow
@pytest.mark.parametrize("queue", ["inbox", "outbox"])
@pytest.mark.parametrize("mime", [RAW["mime"], OFFER["mime"], {"text": "For {$recipient}"}])
async def test_archive_queue_gets_each_copy_once_as_it_is_sent(start, queue, mime):
    api = await start(f"--www-inject-queue={queue}", "--smtp-archive=journal")
    message = OFFER | {"mime": mime, "data": {}, "list": "news"}
    assert (await api.http.post("inject?dry_run=true", json=message)).is_success
    for _ in range(2):
        await api.inject(message, **{"Idempotency-Key": "k"})
    sent, archived = await api.scan(queue), await api.scan("journal")
    assert len(sent) == 2
    for original, copy in zip(sent, archived, strict=True):
        mail = parse_as_delivered(original)
        assert (parse(copy)["Message-ID"], parse(copy).get_content()) == (mail["Message-ID"], mail.get_content())
        assert identify_body(copy.publish_id, copy.body).parent_id == orjson.loads(original.body)["message-id"]
        assert (copy.type, orjson.loads(copy.body)["http"]["authentication"]) == (INBOX_TYPE, "shop")


@pytest.mark.parametrize(
    ("address", "mime", "to_headers"),
    [
        ("journal@example.net", OFFER["mime"], [ANN]),
        ("journal@example.net", {"text": "hi"}, [ANN, BOB]),
        (BOB, OFFER["mime"], [ANN]),
    ],
)
async def test_archive_address_gets_each_distinct_content_once(start, address, mime, to_headers):
    api = await start(f"--smtp-archive={address}")
    assert len((await api.inject(OFFER | {"mime": mime})).json()["ids"]) == 2
    copies = [copy for copy in await api.scan("outbox") if orjson.loads(copy.body)["recipient"] == address]
    assert [parse_as_delivered(copy)["To"] for copy in copies] == to_headers


async def test_archive_copies_are_duplicates_only_if_their_originals_are(start):
    api = await start("--smtp-archive=journal@example.net")
    for recipient in (ANN, BOB, ANN):
        await api.inject(RAW | {"recipient": recipient, "idempotency-key": "k", "dsn": {"notify": "SUCCESS"}})
    messages = [decode_outbox(copy.body) for copy in await api.scan("outbox")]
    first, second, third = (message for message in messages if message.recipient == "journal@example.net")
    assert first.idempotency_key == third.idempotency_key != second.idempotency_key
    assert orjson.dumps(first.properties["dsn"]) == b'{"notify":"NEVER"}'


async def test_archive_has_stored_attachments_and_message_id_of_sent_mail(start, tmp_path):
    storage, data = make_store(tmp_path), b"x" * 600_000
    api = await start("--smtp-archive=journal", f"--storage-address={storage}", "--storage-total-threshold=1MB")
    attachment = {"name": "a.bin", "data": base64.b64encode(data).decode()}
    await api.inject(OFFER | {"mime": OFFER["mime"] | {"attachments": [attachment]}})
    sent, _ = await api.scan("outbox")
    async with connect(api.address, storage=storage) as queues, await anext(queues.consume("journal")) as archived:
        assert ("key" in archived, archived["size"]) == (True, len(archived.content))
        assert [file.content for file in archived.attachments] == [data]
        assert archived.email()["Message-ID"] == parse_as_delivered(sent)["Message-ID"]


async def test_template_is_archived_unrendered_if_rendered_copies_are_too_large(start, monkeypatch):
    monkeypatch.setattr(submission, "MAX_TOTAL_BYTES", 5000)
    api = await start("--smtp-archive=journal")
    message = OFFER | {"mime": {"text": "{$x}" * 50}, "data": {"x": "x" * 100}}
    assert (await api.inject(message)).status_code == 202
    assert [orjson.loads(copy.body)["mime"] for copy in await api.scan("journal")] == [message["mime"]] * 2


@pytest.mark.parametrize(
    ("mime", "has_store", "is_accepted"),
    [("\r\n" + "x" * 9000, False, False), ("\r\n" + "x" * 9000, True, True), ({"text": "x" * 9000}, True, False)],
    ids=["no store", "stored", "template"],
)
async def test_dry_run_applies_size_limit_of_real_request(start, tmp_path, monkeypatch, mime, has_store, is_accepted):
    monkeypatch.setattr(submission, "MAX_TOTAL_BYTES", 10_000)
    api = await start(*([f"--storage-address={make_store(tmp_path)}"] if has_store else []))
    assert (await api.http.post("inject?dry_run=true", json=OFFER | {"mime": mime})).is_success == is_accepted
    assert list(tmp_path.glob("store/??/*")) == []
    assert (await api.inject(OFFER | {"mime": mime})).is_success == is_accepted
