"""Send the same mail with and without combined transactions; every recipient must end with the same outcome.

A recipient's name starts with the way that the server treats it, so the right outcome is known as well.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import re
from collections import Counter

import pytest

from mtaq.config import DeliverOptions
from mtaq.config.storage import parse_storage_address
from mtaq.storage.content.directory import prepare_directory
from mtaq.storage.content.offload import offload_content
from mtaq.storage.content.store import MessageStore
from tests.benchmarks.postfix import Postfix, can_run_postfix
from tests.support.delivery import DeliveryHarness, options, outbox_json
from tests.support.peers_exim import Exim, can_run_exim
from tests.support.waiting import until

MAXIMA = (1, DeliverOptions().delivery_max_recipients)
SEEDS = range(200 if os.environ.get("LONG") else 20)
MAX_ATTEMPTS = 5
STALL, DROP = "stall", "drop"

RCPT_REPLIES = {
    "gone": "550 5.1.1 <{}>: user unknown",
    "barred": "550 Administrative prohibition",
    "full": "452 4.2.2 mailbox full",
    "closes": "421 4.3.0 lookup failed, closing connection",
    "stalls": STALL,
    "drops": DROP,
}
CONTENT_REPLIES = {
    "lategone": "550 5.1.1 <{}>: user unknown",
    "latebarred": "554 5.7.1 rejected by policy",
    "latelocked": "451 4.2.0 mailbox is locked, try again later",
    "latebroken": "451 4.3.0 local error in processing",
    "latedrops": DROP,
}
DELIVERABLE = ("ok", "grey", "lategrey", "unconfirmed")


def kind_of(recipient: str) -> str:
    return recipient.partition("-")[0]


def make_recipients(rng: random.Random, kinds: list[str], count: int, label: str) -> list[str]:
    """Return recipients of the given kinds, often in runs, which is what trips error counters."""
    chosen = rng.choices(kinds, [rng.random() + 0.1 for _ in kinds], k=count)
    if rng.random() < 0.5:
        chosen.sort(key=lambda kind: kind == "ok")
    return [f"{kind}-{label}-{number}@example.com" for number, kind in enumerate(chosen)]


async def send_until_final(
    port: int, recipients: list[str], maximum: int, on_retry, store=None, **changes
) -> dict[str, str]:
    """Send one message to all *recipients*, retry the deferred ones, and return each one's final outcome."""
    settings = options(delivery_port=port, delivery_max_recipients=maximum, max_attempts=MAX_ATTEMPTS, **changes)
    content = {}
    if store is not None:
        content = await offload_content(outbox_json(), store, copies=len(recipients))
        content = {"mime": None, "mime-header": content["mime-header"], "key": content["key"]}
    async with DeliveryHarness(options=settings, store=store) as harness:
        harness.resolver.add("example.com", (10, "mx.example.com", "127.0.0.1"))
        messages = [
            outbox_json(recipient, message_id=f"test.{'0' * 26}.{number + 2}") | content
            for number, recipient in enumerate(recipients)
        ]
        while messages:
            assert set(await asyncio.gather(*map(harness.deliver, messages))) == {"ack"}
            messages = [stored.json for stored in harness.queues.stored.pop("outbox", [])]
            harness.clock.forward(3600)
            on_retry()
        assert not harness.lines.of("bug")
    outcomes = [
        (stored.json["recipient"], queue) for queue in ("success", "failure") for stored in harness.queues.stored[queue]
    ]
    assert len(outcomes) == len(recipients)
    return dict(outcomes)


def expected_outcomes(recipients: list[str]) -> dict[str, str]:
    return {recipient: "success" if kind_of(recipient) in DELIVERABLE else "failure" for recipient in recipients}


class RandomServer:
    """An SMTP server whose limits and error counters are chosen by a seed.

    Attributes:
        received: How many copies each recipient got.
        unconfirmed: How many of those were accepted without a final reply.
    """

    def __init__(self, seed: int) -> None:
        rng = random.Random(seed)
        self.extensions = rng.choice([[], ["PIPELINING"], ["PIPELINING", "LIMITS RCPTMAX=12 MAILMAX=4"]])
        self.max_recipients = rng.choice([3, 7, 1000])
        self.limit_reply = rng.choice(["452 4.5.3 too many recipients", "552 no more", "550 5.7.1 enough", DROP])
        self.checks_limit_late = rng.random() < 0.3
        self.max_errors = rng.choice([2, 5, 1000])
        self.counts_errors_per_session = rng.random() < 0.5
        self.error_reply = rng.choice(
            ["421 4.7.0 too many errors", "550 Rejected for too many bad recipients", "554 5.7.0 go away", DROP]
        )
        self.max_messages = rng.choice([2, 1000])
        self.messages_reply = rng.choice(["421 closing", "554 too many messages in this session", DROP])
        self.is_greylisting = True
        self.received: Counter[str] = Counter()
        self.unconfirmed: Counter[str] = Counter()
        self.largest_transaction = 0

    def end_greylisting(self) -> None:
        self.is_greylisting = False

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
            reply, accepted, offered, errors, messages = "220 random.test", None, 0, 0, 0
            while reply not in (STALL, DROP):
                writer.write(f"{reply}\r\n".encode())
                if reply.startswith(("421", "221")):
                    break
                if reply.startswith("354"):
                    await reader.readuntil(b"\r\n.\r\n")
                    reply = self._answer_content(accepted)
                    continue
                line = (await reader.readuntil(b"\r\n")).decode()
                match line[:4]:
                    case "EHLO":
                        reply = "".join(f"250-{text}\r\n" for text in ("random.test", *self.extensions)) + "250 DSN"
                    case "MAIL":
                        messages, offered = messages + 1, 0
                        errors = errors if self.counts_errors_per_session else 0
                        reply, accepted = (
                            (self.messages_reply, None) if messages > self.max_messages else ("250 ok", [])
                        )
                    case "RCPT" if accepted is not None:
                        recipient = line.partition("<")[2].partition(">")[0]
                        offered += 1
                        self.largest_transaction = max(self.largest_transaction, offered)
                        reply = self._answer_rcpt(recipient, len(accepted), errors)
                        accepted += [recipient] if reply.startswith("250") else []
                        errors += not reply.startswith("250")
                    case "DATA" if accepted:
                        reply = "354 go ahead"
                    case verb:
                        reply = {"RSET": "250 ok", "QUIT": "221 bye"}.get(verb, "503 5.5.1 bad sequence")
            if reply == DROP:
                writer.write_eof()
            await reader.read()

    def _answer_rcpt(self, recipient: str, accepted_count: int, errors: int) -> str:
        if errors >= self.max_errors:
            return self.error_reply
        if accepted_count >= self.max_recipients and not self.checks_limit_late:
            return self.limit_reply
        if kind_of(recipient) == "grey" and self.is_greylisting:
            return "451 4.7.1 greylisted"
        return RCPT_REPLIES.get(kind_of(recipient), "250 ok").format(recipient)

    def _answer_content(self, recipients: list[str]) -> str:
        if len(recipients) > self.max_recipients:
            return self.limit_reply
        for recipient in recipients:
            if kind_of(recipient) in CONTENT_REPLIES:
                return CONTENT_REPLIES[kind_of(recipient)].format(recipient)
            if kind_of(recipient) == "lategrey" and self.is_greylisting:
                return "451 4.7.1 greylisted"
        loses_reply = any(
            kind_of(recipient) == "unconfirmed" and not self.received[recipient] for recipient in recipients
        )
        self.received.update(recipients)
        self.unconfirmed.update(recipients if loses_reply else ())
        return DROP if loses_reply else "250 queued"


@pytest.mark.parametrize("seed", SEEDS)
async def test_combining_recipients_does_not_change_outcomes_on_randomized_server(seed: int, tmp_path):
    """With odd seeds, the content is in the message store."""
    rng = random.Random(f"recipients {seed}")
    kinds = ["ok", "ok", *rng.sample(sorted({*DELIVERABLE, *RCPT_REPLIES, *CONTENT_REPLIES}), rng.randint(1, 4))]
    recipients = make_recipients(rng, kinds, rng.randint(5, 25), "r")
    for stalling in [recipient for recipient in recipients if kind_of(recipient) == "stalls"][2:]:
        recipients.remove(stalling)  # each one costs several timeouts
    changes = {
        "delivery_connections_per_site": 10 if "stalls" in kinds else rng.choice([1, 10]),
        "delivery_timeouts": options().delivery_timeouts._replace(rcpt=0.3 if "stalls" in kinds else 60, dot=60),
    }

    prepare_directory(tmp_path, tmp_path / "record")
    store = MessageStore(parse_storage_address(str(tmp_path)), timeout_s=60, threads=2) if seed % 2 else None

    async def check(maximum: int) -> None:
        server = RandomServer(seed)
        async with await asyncio.start_server(server.serve, "127.0.0.1", 0) as listener:
            port = listener.sockets[0].getsockname()[1]
            outcomes = await send_until_final(port, recipients, maximum, server.end_greylisting, store, **changes)
        assert outcomes == expected_outcomes(recipients), f"with delivery-max-recipients: {maximum}"
        assert server.received - server.unconfirmed == Counter(r for r in recipients if outcomes[r] == "success")
        assert maximum > 1 or server.largest_transaction == 1

    await asyncio.gather(*map(check, MAXIMA))


async def compare_on_real_server(port: int, kinds: list[str], set_greylisting, read_received) -> None:
    for seed in SEEDS[: len(SEEDS) // 5]:
        for maximum in MAXIMA:
            label = f"s{seed}m{maximum}"
            recipients = make_recipients(random.Random(seed), kinds, 50, label)
            set_greylisting(True)
            outcomes = await send_until_final(port, recipients, maximum, lambda: set_greylisting(False))
            assert outcomes == expected_outcomes(recipients), label
            delivered = Counter(recipient for recipient in recipients if outcomes[recipient] == "success")
            await until(lambda expected=delivered: Counter(read_received()) >= expected)
            assert Counter(recipient for recipient in read_received() if f"-{label}-" in recipient) == delivered


#: The first rule is equivalent to one in Debian's default configuration.
EXIM = """\
recipients_max = 20
acl_smtp_rcpt = rcpt
acl_smtp_data = data
begin acl
rcpt:
  deny   condition = ${if >{$rcpt_count}{10}}
         condition = ${if >{${eval:$rcpt_count/2}}{$recipients_count}}
         message = Rejected for too many bad recipients
  defer  local_parts = ^grey-.*
         condition = ${if exists{$spool_directory/greylisting}}
         message = Greylisted, please try again later
  deny   local_parts = ^gone-.*
         message = Unrouteable address
  deny   local_parts = ^barred-.*
  drop   local_parts = ^drops-.*
  accept
data:
  deny   condition = ${if match{$recipients}{latebarred-}}
  defer  condition = ${if match{$recipients}{latebroken-}}
  accept
"""


@pytest.mark.peers
@pytest.mark.skipif(not can_run_exim(), reason="needs libnss-wrapper and `python -m tests.support.peers_exim`")
async def test_combining_recipients_does_not_change_outcomes_on_exim(public_path):
    exim = Exim(public_path, EXIM)
    flag = exim.log.with_name("greylisting")

    def read_received() -> list[str]:
        return " ".join(re.findall(r" <= .* for (.*)", exim.log.read_text())).split()

    def set_greylisting(is_on: bool) -> None:
        flag.touch() if is_on else flag.unlink(missing_ok=True)

    kinds = ["ok", "ok", "grey", "grey", "gone", "gone", "barred", "drops", "latebarred", "latebroken"]
    try:
        exim.start()
        await compare_on_real_server(exim.port, kinds, set_greylisting, read_received)
    finally:
        exim.stop()
    assert "too many bad recipients" in exim.log.read_text()


POSTFIX = """\
default_transport = discard
smtpd_recipient_limit = 15
smtpd_hard_error_limit = 8
smtpd_error_sleep_time = 0
smtpd_recipient_restrictions = check_recipient_access tcp:127.0.0.1:{table_port}
"""
POSTFIX_ACTIONS = {
    "gone": "550 5.1.1 User unknown",
    "barred": "REJECT",
    "full": "452 4.2.2 Mailbox full",
    "closes": "421 4.3.0 Lookup failed",
}


@pytest.mark.peers("postfix")
@pytest.mark.skipif(not can_run_postfix(), reason="Postfix must be started by root")
async def test_combining_recipients_does_not_change_outcomes_on_postfix(public_path):
    actions = dict(POSTFIX_ACTIONS)

    async def serve_access_table(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while request := await reader.readline():  # tcp_table(5)
                action = actions.get(kind_of(request.decode().removeprefix("get ")), "DUNNO")
                writer.write(f"200 {action.replace(' ', '%20')}\n".encode())

    def set_greylisting(is_on: bool) -> None:
        actions["grey"] = "450 4.2.0 Greylisted" if is_on else "DUNNO"

    def read_received() -> list[str]:
        return re.findall(r"to=<(.*?)>, relay=none.*status=sent", postfix.log.read_text())

    async with await asyncio.start_server(serve_access_table, "127.0.0.1", 0) as table:
        settings = POSTFIX.format(table_port=table.sockets[0].getsockname()[1])
        postfix = Postfix(public_path, sessions=10, settings=settings)
        try:
            postfix.start()
            await compare_on_real_server(
                postfix.port, ["ok", "ok", "grey", *POSTFIX_ACTIONS], set_greylisting, read_received
            )
        finally:
            postfix.stop()
    assert "too many errors" in postfix.log.read_text()
