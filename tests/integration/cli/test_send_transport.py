"""The SMTP dialog of ``mtaq send``, against servers that misbehave at each step."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping

import pytest

from mtaq.cli.sendmail import session
from mtaq.cli.sendmail.session import SendOutcome, Submission
from mtaq.model.address import Address
from mtaq.protocols.smtp.client_commands import Transaction

RECIPIENT = Address("a", "x.test")
SMALL = b"Subject: x\r\n\r\n.\r\n..two\r\n\xff\x00 \r\n"
#: More than the socket buffers hold.
LARGE = b"Subject: x\r\n\r\n" + (b"x" * 998 + b"\r\n") * 20_000
REPLIES = {"greeting": b"220 hi", "EHLO": b"250-hi\r\n250-SIZE\r\n250 8BITMIME", "DATA": b"354 go"}
DROP, STALL = b"drop", b"stall"


async def submit(replies: Mapping[str, bytes], content: bytes = SMALL) -> tuple[SendOutcome, bytes]:
    """Return the outcome and what the server read. The ``early`` reply follows the first line of the content."""
    replies = REPLIES | replies
    received = bytearray()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        step = "greeting"
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
            while (reply := replies.get(step, b"250 2.0.0 ok")) != DROP:
                if reply != STALL:
                    writer.write(reply + b"\r\n")
                if step == "early":
                    await reader.read()
                if reply.startswith(b"354"):
                    step = "early" if "early" in replies else "content"
                    received.extend(await reader.readuntil(b"\r\n" if step == "early" else b"\r\n.\r\n"))
                else:
                    received.extend(line := await reader.readuntil(b"\r\n"))
                    step = line.split()[0].decode()

    submission = Submission(Transaction(reverse_path=None, forward_paths=(RECIPIENT,), content=content))
    with contextlib.closing(await asyncio.start_server(answer, "127.0.0.1", 0, limit=1_000_000)) as server:
        await submission.run("127.0.0.1", server.sockets[0].getsockname()[1], "client.test")
    return submission.outcome, bytes(received)


async def test_only_leading_dots_are_changed_on_the_wire():
    outcome, received = await submit({})
    assert outcome.accepted == 1
    assert received == (
        b"EHLO client.test\r\nMAIL FROM:<> SIZE=%d BODY=8BITMIME\r\nRCPT TO:<a@x.test>\r\nDATA\r\n"
        b"Subject: x\r\n\r\n..\r\n...two\r\n\xff\x00 \r\n.\r\nQUIT\r\n" % len(SMALL)
    )


async def test_content_of_several_blocks_arrives_intact():
    content = LARGE[:900_014]
    outcome, received = await submit({}, content)
    assert (outcome.accepted, received.endswith(b"DATA\r\n" + content + b".\r\nQUIT\r\n")) == (1, True)


@pytest.mark.parametrize(("reply", "accepted"), [(b"502 no", 1), (b"451 later", 0)])
async def test_helo_is_tried_only_after_permanent_ehlo_rejection(reply, accepted):
    outcome, received = await submit({"EHLO": reply})
    assert (outcome.accepted, received.count(b"HELO client.test\r\nMAIL FROM:<>\r\n")) == (accepted, accepted)


async def test_rejected_starttls_does_not_fall_back_to_plaintext():
    outcome, received = await submit({"EHLO": b"250-hi\r\n250 STARTTLS", "STARTTLS": b"454 4.7.0 no"})
    assert (outcome.rejection.code, b"MAIL" in received) == (454, False)


@pytest.mark.parametrize("fault", [DROP, STALL, b"not \x1b[0mSMTP", b"600 what", b"250 " + b"x" * 40_000], ids=range(5))
@pytest.mark.parametrize("step", ["greeting", "EHLO", "MAIL", "RCPT", "DATA", "content"])
async def test_recipient_is_unconfirmed_only_if_failure_follows_content(monkeypatch, step, fault):
    if fault == STALL:
        monkeypatch.setattr(session, "CONTENT_TIMEOUT_S" if step == "content" else "COMMAND_TIMEOUT_S", 0.05)
    outcome, _ = await submit({step: fault})
    expected = ([RECIPIENT], []) if step == "content" else ([], [RECIPIENT])
    assert (outcome.unconfirmed, list(outcome.pending)) == expected
    assert outcome.failure
    assert outcome.failure.isprintable()


@pytest.mark.parametrize(("reply", "code"), [(DROP, None), (b"250 too soon", None), (b"552 5.3.4 too big", 552)])
async def test_recipient_is_not_sent_if_server_interrupts_content(reply, code):
    outcome, _ = await submit({"early": reply}, LARGE)
    assert (outcome.accepted, outcome.unconfirmed, outcome.pending) == (0, [], [RECIPIENT])
    assert (outcome.rejection and outcome.rejection.code) == code


async def test_positive_reply_to_data_is_not_taken_as_acceptance():
    outcome, _ = await submit({"DATA": b"250 ok"})
    assert (outcome.accepted, outcome.pending) == (0, [RECIPIENT])


@pytest.mark.parametrize("step", ["EHLO", "MAIL", "RCPT", "DATA"])
async def test_surplus_reply_is_not_taken_as_reply_to_next_step(step):
    surplus = REPLIES.get(step, b"250 ok") + b"\r\n250 surplus"
    outcome, received = await submit({step: surplus, "content": b"554 5.7.1 no"})
    assert (outcome.accepted, outcome.unconfirmed, list(outcome.pending)) == (0, [], [RECIPIENT])
    assert outcome.failure
    assert received.splitlines()[-1].startswith(step.encode())


async def test_rejection_that_arrives_with_354_stops_content():
    outcome, received = await submit({"DATA": b"354 go\r\n554 5.7.1 no"})
    assert (outcome.rejection.code, outcome.unconfirmed, received.endswith(b"DATA\r\n")) == (554, [], True)


async def test_acceptance_counts_despite_surplus_reply():
    outcome, _ = await submit({"content": b"250 ok\r\n421 bye"})
    assert (outcome.accepted, outcome.pending) == (1, [])


async def test_starttls_offered_with_unusual_code_is_a_failure_not_a_crash():
    outcome, received = await submit({"EHLO": b"251-hi\r\n251 STARTTLS"})
    assert (list(outcome.pending), b"MAIL" in received) == ([RECIPIENT], False)
    assert outcome.failure
