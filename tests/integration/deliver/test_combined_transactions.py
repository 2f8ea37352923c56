"""Several recipients per SMTP transaction, against real servers on loopback."""

from __future__ import annotations

import asyncio
import smtplib
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from mtaq.rules.rule_set import build_index
from mtaq.rules.scopes import Scope
from mtaq.rules.types.throttle import Limits, Throttle
from mtaq.telemetry.transcript import transcript_lines
from tests.support.delivery import START, DeliveryHarness, options, outbox_json
from tests.support.fake_mx import OK, FakeMx, Mail, Script
from tests.support.instance import Relay, Sink, wait_until
from tests.support.keys import rsa_pem
from tests.support.waiting import MAX_WAIT_S, until

SUBMISSION = "test." + "0" * 26
ACCEPT, UNKNOWN, TOO_MANY = OK["RCPT"], b"550 5.1.1 no such user\r\n", b"452 4.5.3 too many recipients\r\n"


@asynccontextmanager
async def relay(*scripts: Script, **changes: Any) -> AsyncIterator[tuple[DeliveryHarness, FakeMx]]:
    """A delivery service with one connection to the MX host of ``example.com`` and ``example.net``."""
    async with FakeMx(*scripts) as mx:
        changes = {"delivery_max_recipients": 100, "delivery_connections_per_site": 1} | changes
        async with DeliveryHarness(
            options=options(delivery_port=mx.port, smarthost_port=mx.port, **changes)
        ) as harness:
            for domain in ("example.com", "example.net"):
                harness.resolver.add(domain, (10, "mx.example.com", mx.ip))
            yield harness, mx


def copies(count: int, **properties: Any) -> list[dict[str, Any]]:
    """Return the messages of one submission."""
    return [
        outbox_json(f"r{number}@example.com", message_id=f"{SUBMISSION}.{number + 2}", **properties)
        for number in range(count)
    ]


async def deliver(harness: DeliveryHarness, messages: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Deliver *messages* at once and return the result of each."""
    assert set(await asyncio.gather(*map(harness.deliver, messages))) == {"ack"}
    assert not harness.lines.of("bug")
    published = [stored.json for queue in ("results", "retry") for stored in harness.queues.stored[queue]]
    results = {result["message-id"]: result["results"][-1] for result in published}
    return [results[message["message-id"]] for message in messages]


def local_parts(mail: Mail) -> list[str]:
    return [command.partition("<")[2].partition("@")[0] for command in mail.commands[1:]]


def transaction_sizes(mx: FakeMx) -> list[int]:
    return [len(local_parts(mail)) for mail in mx.mail]


def recipients_per_transaction(mx: FakeMx) -> list[int]:
    """Return the number of RCPT commands in each transaction, whether or not it succeeded."""
    commands = "".join(command[:4] for dialog in mx.dialogs for command in dialog)
    return [transaction.count("RCPT") for transaction in commands.split("MAIL")[1:]]


def codes(results: Sequence[dict[str, Any]]) -> list[int | None]:
    return [result.get("code") for result in results]


def ehlo(*extensions: bytes) -> bytes:
    return b"".join(b"250-%b\r\n" % line for line in (b"mx.test", *extensions)) + b"250 8BITMIME\r\n"


@pytest.mark.parametrize(("maximum", "expected"), [(100, [7]), (3, [3, 3, 1]), (1, [1] * 7)])
async def test_delivery_max_recipients_limits_recipients_per_transaction(maximum: int, expected: list[int]):
    async with relay(delivery_max_recipients=maximum) as (harness, mx):
        assert codes(await deliver(harness, copies(7))) == [250] * 7
        assert transaction_sizes(mx) == expected
        assert len(harness.journal.entries) == 7


@pytest.mark.parametrize("extensions", [(b"DSN", b"PIPELINING"), (b"DSN",)])
async def test_each_recipient_in_a_transaction_has_own_dsn_parameters_and_result(extensions: tuple[bytes, ...]):
    replies = {"EHLO": ehlo(*extensions), "RCPT": [UNKNOWN, ACCEPT, b"451 4.2.0 greylisted\r\n", ACCEPT]}
    async with relay(Script(replies=replies)) as (harness, mx):
        messages = copies(4)
        messages[1]["dsn"] = {"notify": "NEVER"}
        assert codes(await deliver(harness, messages)) == [550, 250, 451, 250]
        [mail] = mx.mail
        assert ["NOTIFY=NEVER" in command for command in mail.commands[1:]] == [False, True, False, False]
        assert [stored.json["recipient"] for stored in harness.queues.stored["outbox"]] == ["r2@example.com"]


LONG = "Subject: hi\r\n\r\n" + "line\r\n" * 200 + "%s\r\n" + "line\r\n" * 200


@pytest.mark.parametrize(
    ("common", "difference"),
    [
        ({}, {"envelope": "eve@example.org"}),
        ({"mime": LONG % "a"}, {"mime": LONG % "b"}),
        ({}, {"headers": {"prepend": {"X-For": "r1"}}}),
        ({}, {"dsn": {"envid": "42"}}),
        ({}, {"body": "8bitmime"}),
        ({}, {"dkim": {"domain": "example.org", "selector": "s", "key": None}}),
        ({}, {"recipient": "R0@example.com"}),
        ({}, {"recipient": "r1@example.net"}),
        ({}, {"recipient": "jörg@example.com"}),
        ({"envelope": ""}, {}),
        ({"message-id": "from-a-script"}, {"keepmime": True}),
    ],
    ids=lambda properties: "-".join(properties),
)
async def test_incompatible_messages_are_sent_in_separate_transactions(
    common: dict[str, Any], difference: dict[str, Any]
):
    if "dkim" in difference:
        difference = {"dkim": difference["dkim"] | {"key": rsa_pem()}}
    async with relay() as (harness, mx):
        first, second = copies(2, **({"mime": "From: ada@example.org\r\n\r\nhello\r\n"} | common))
        assert codes(await deliver(harness, [first, second | difference])) == [250, 250]
        assert transaction_sizes(mx) == [1, 1]


async def test_multi_recipient_transaction_has_one_dkim_signature():
    dkim = {"domain": "example.org", "selector": "s", "key": rsa_pem()}
    async with relay() as (harness, mx):
        await deliver(harness, copies(3, dkim=dkim, mime="From: ada@example.org\r\n\r\nhello\r\n"))
        assert transaction_sizes(mx) == [3]
        assert mx.mail[0].content.count(b"DKIM-Signature") == 1


@pytest.mark.parametrize(
    ("limits", "expected", "connections"),
    [
        (b"X", [5], 1),
        (b"RCPTMAX=2", [2, 2, 1], 1),
        (b"RCPTMAX=2 MAILMAX=2", [2, 2, 1], 2),
        (b"RCPTDOMAINMAX=1", [3, 2], 2),
        (b"RCPTDOMAINMAX=2 RCPTMAX=2", [2, 2, 1], 1),
    ],
)
async def test_smarthost_transactions_mix_domains_within_advertised_limits(
    limits: bytes, expected: list[int], connections: int
):
    async with relay(Script(replies={"EHLO": ehlo(b"LIMITS " + limits)}), smarthost="127.0.0.1") as (harness, mx):
        messages = copies(5)
        for message in messages[3:]:
            message["recipient"] = message["recipient"].replace(".com", ".net")
        assert codes(await deliver(harness, messages)) == [250] * 5
        assert (transaction_sizes(mx), len(mx.dialogs)) == (expected, connections)


@pytest.mark.parametrize(
    "reply",
    [
        TOO_MANY,
        b"552 too many recipients\r\n",
        b"452 no more\r\n",
        b"550 5.7.1 Too many recipients\r\n",
        b"554 Recipient count exceeds 2\r\n",
        b"550 5.7.1 That is enough\r\n",
    ],
)
async def test_recipients_over_server_limit_are_sent_in_next_transaction(reply: bytes):
    async with relay(Script(replies={"RCPT": [ACCEPT, ACCEPT, reply, reply, ACCEPT]})) as (harness, mx):
        assert codes(await deliver(harness, copies(4))) == [250] * 4
        assert local_parts(mx.mail[1]) == ["r2", "r3"]


@pytest.mark.parametrize("reply", [TOO_MANY, b"452 mailbox full\r\n"])
async def test_persistent_452_reply_defers_remaining_recipients(reply: bytes):
    async with relay(Script(replies={"RCPT": [ACCEPT, reply]})) as (harness, mx):
        assert codes(await deliver(harness, copies(3))) == [250, 452, 452]
        assert sum(bool(mail.content) for mail in mx.mail) == 1


async def test_unexplained_recipient_rejection_is_retried_alone_before_bouncing():
    async with relay(Script(replies={"RCPT": [ACCEPT, b"550 5.7.1 not allowed\r\n"]})) as (harness, mx):
        assert codes(await deliver(harness, copies(3))) == [250, 550, 550]
        assert recipients_per_transaction(mx) == [3, 2, 1, 1]


async def test_unknown_user_rejection_is_not_retried_in_separate_transaction():
    async with relay(Script(replies={"RCPT": [ACCEPT, UNKNOWN]})) as (harness, mx):
        assert codes(await deliver(harness, copies(3))) == [250, 550, 550]
        assert recipients_per_transaction(mx) == [3]


@pytest.mark.parametrize("maximum", [1, 100])
@pytest.mark.parametrize("first_reply", [UNKNOWN, b"451 4.2.0 greylisted\r\n"])
async def test_server_error_limit_does_not_bounce_valid_recipients(maximum: int, first_reply: bytes):
    strict = Script(replies={"RCPT": [first_reply, b"554 5.7.0 go away\r\n"]})
    async with relay(strict, Script(), delivery_max_recipients=maximum) as (harness, mx):
        assert codes(await deliver(harness, copies(3))) == [int(first_reply[:3]), 250, 250]
        assert len(mx.dialogs) == 2


@pytest.mark.parametrize("limit", [{"max_attempts": 1}, {"retry_interval": (10**8,)}], ids=["attempts", "lifetime"])
async def test_deferred_transaction_on_last_attempt_is_retried_per_recipient(limit: dict[str, Any]):
    """One recipient's deferral must not make the others expire."""
    deferral = b"451 4.3.0 local error\r\n"
    async with relay(Script(replies={"content": [deferral, deferral, OK["content"]]}), **limit) as (harness, _):
        assert codes(await deliver(harness, copies(3))) == [451, 250, 250]


async def test_recipients_get_separate_transactions_after_repeated_deferrals():
    async with relay(Script(replies={"content": b"451 4.7.1 greylisted\r\n"})) as (harness, mx):
        messages = copies(3)
        for _ in range(3):
            await asyncio.gather(*map(harness.deliver, messages))
            messages = [stored.json for stored in harness.queues.stored.pop("outbox")]
            harness.clock.forward(3600)
        assert recipients_per_transaction(mx) == [3, 3, 1, 1, 1]


@pytest.mark.parametrize(
    ("reply", "expected"),
    [(b"451 4.3.0 local delivery problem\r\n", [1, 1, 1]), (b"451 4.7.1 greylisted\r\n", [3])],
)
async def test_deferred_recipients_are_retried_separately_if_one_mailbox_may_have_caused_deferral(
    reply: bytes, expected: list[int]
):
    async with relay(Script(replies={"content": [reply, OK["content"]]})) as (harness, mx):
        assert codes(await deliver(harness, copies(3))) == [451] * 3
        harness.clock.forward(3600)
        await asyncio.gather(*(harness.deliver(stored.json) for stored in harness.queues.stored["outbox"]))
        assert transaction_sizes(mx) == expected


async def test_disconnect_after_unknown_users_does_not_defer_other_recipients():
    strict = Script(
        replies={"RCPT": [ACCEPT, UNKNOWN, b"421 4.7.0 too many errors\r\n"]}, close_after=frozenset({"DATA"})
    )
    async with relay(strict, Script()) as (harness, mx):
        assert codes(await deliver(harness, copies(4))) == [250, 550, 250, 250]
        assert [local_parts(mail) for mail in mx.mail] == [["r0", "r2", "r3"]]


@pytest.mark.parametrize(
    ("replies", "expected_codes", "expected_sizes"),
    [
        ([b"550 5.1.1 user unknown\r\n", OK["content"]] * 2 + [OK["content"]], [250, 550, 250, 250], [1, 1, 1]),
        ([b"554 Transaction failed: Recipient count exceeds 2.\r\n", OK["content"]], [250] * 4, [2, 2]),
        ([b"554 5.7.1 spam filter of the user\r\n"] * 2 + [OK["content"]], [554, 250, 250, 250], [1, 1, 1]),
        ([b"554 5.4.0 too many bad addresses\r\n", OK["content"]], [250] * 4, [1] * 4),
        ([b"552 5.3.4 message too big\r\n", OK["content"]], [552] * 4, []),
        ([b"554 5.7.1 spam\r\n", OK["content"]], [554] * 4, []),
        ([b"451 4.3.0 local error\r\n", OK["content"]], [451] * 4, []),
    ],
)
async def test_rejection_after_data_splits_transaction_only_if_it_may_be_recipient_specific(
    replies: list[bytes], expected_codes: list[int], expected_sizes: list[int]
):
    async with relay(Script(replies={"content": replies})) as (harness, mx):
        assert codes(await deliver(harness, copies(4))) == expected_codes
        assert transaction_sizes(mx) == expected_sizes


async def test_transaction_without_reply_to_final_dot_is_not_resent_immediately():
    async with relay(Script(replies={"RCPT": [UNKNOWN, ACCEPT]}, drop=frozenset({"content"}))) as (harness, mx):
        results = await deliver(harness, copies(3))
        assert [result["result"] for result in results] == ["error", "lost", "lost"]
        assert len(mx.mail) == 1


@pytest.mark.parametrize("extensions", [(b"PIPELINING",), ()])
async def test_combined_transaction_leaks_no_other_recipients_into_result_or_transcript(extensions: tuple[bytes, ...]):
    replies = {
        "EHLO": ehlo(*extensions),
        "RCPT": [b"250 alias of zero\r\n", b"550-5.1.1 one has\r\n550 5.1.1 moved\r\n", ACCEPT],
        "content": b"250-1 for R0@example.com\r\n250 2 for r2@example.com\r\n",
    }
    async with relay(Script(replies=replies)) as (harness, _):
        results = await deliver(harness, copies(3))
        details = {
            record["forward_path"]: detail
            for record, detail in (item[-2:] for item in harness.kept)
            if detail is not None and detail.transcript
        }
    for number, result in enumerate(results):
        lines = transcript_lines(details[f"r{number}@example.com"].transcript, include_connection_setup=True)
        text = f"{result} {lines}".lower()
        assert [f"r{other}@" in text for other in range(3)] == [other == number for other in range(3)]
        assert ("zero" in text, "moved" in text) == (number == 0, number == 1)


async def test_rate_limit_counts_each_recipient_of_a_transaction():
    async with relay() as (harness, mx):
        limits = Limits(messages_per_minute=1, messages_burst=3)
        throttle = Throttle(scope=Scope(), limits=limits, created_at=START)
        harness.control.replace("throttles", build_index("throttles", [throttle]))  # no recheck restarts the attempts
        await asyncio.gather(*map(harness.deliver, copies(8)))
        assert sum(transaction_sizes(mx)) == 3
        assert len(harness.queues.stored["outbox"]) == 5


async def test_delivery_waits_for_more_recipients_of_a_message_but_sends_single_recipient_mail_at_once(
    monkeypatch: pytest.MonkeyPatch,
):
    for name in ("MIN_GAP_S", "MAX_GAP_S", "MAX_LINGER_S"):
        monkeypatch.setattr(f"mtaq.deliver.scheduler.combiner.{name}", 3600.0)
    async with relay(delivery_max_recipients=2) as (harness, mx):
        first, second, third = copies(3)
        waiting = harness.queues.dispatch(first)
        received = f"Received: by test\r\n\tid {SUBMISSION}\r\n\tfor <bob@example.com>;\r\n\r\nhello\r\n"
        await harness.deliver(outbox_json(message_id=f"{SUBMISSION}.1", mime=received))
        await harness.deliver(second)
        assert await waiting.outcome() == "ack"
        assert [local_parts(mail) for mail in mx.mail] == [["bob"], ["r0", "r1"]]

        waiting = harness.queues.dispatch(third)
        await until(lambda: harness.claims.held)
    assert await waiting.outcome() == "requeue"


async def test_deferred_recipients_of_one_submission_get_the_same_retry_delay():
    async with relay(Script(replies={"RCPT": b"451 4.2.0 greylisted\r\n"}), retry_jitter=50) as (harness, _):
        await deliver(harness, copies(5))
        assert len({stored.delay_s for stored in harness.queues.stored["outbox"]}) == 1


@pytest.mark.parametrize("store", [False, True])
@pytest.mark.parametrize("queue", ["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def test_large_message_to_60_recipients_is_sent_in_at_most_three_transactions(
    queue: str, store: bool, tmp_path: Path, request: pytest.FixtureRequest
):
    address = f"embedded://{tmp_path / 'queue'}" if queue == "embedded" else request.getfixturevalue("rabbitmq").address
    outbox = f"combined-{tmp_path.name}"
    sink = Sink(tmp_path)
    settings: dict[str, Any] = {"smarthost": "127.0.0.1", "smarthost_port": sink.port, "smtp_threads": 2}
    if store:
        settings |= {"storage_address": f"dir://{tmp_path / 'store'}", "storage_threshold": "100KB"}
    process = Relay(tmp_path, address, rabbitmq_inbox=outbox, rabbitmq_outbox=outbox, **settings)
    recipients = [f"r{number}@example.{('com', 'net')[number % 2]}" for number in range(60)]
    body = (b"." + b"x" * 91 + b"\r\n") * 5000
    with ExitStack() as stack:
        for program in (sink, process):
            stack.callback(program.cleanup)
            program.start()
        process.wait_ready()
        with smtplib.SMTP("127.0.0.1", process.port, "client.test", MAX_WAIT_S) as client:
            client.sendmail("ada@example.org", recipients, b"Subject: report\r\n\r\n" + body)
        wait_until(lambda: len(process.events("delivery.delivered")) == 60, "60 results")
    assert sorted(path for note in sink.notes() for path in note["forward-paths"]) == sorted(recipients)
    assert len(sink.notes()) <= 3
    for content in sink.contents():
        assert content.replace(b"\r\n", b"\n").endswith(body.replace(b"\r\n", b"\n"))
        assert b"for <" not in content.partition(b"Subject")[0].partition(b"by relay.test")[2]
