"""``mtaq.client.testing``, as an application's tests use it."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import pytest

from mtaq.client import Queues, UnconfirmedPublish, sync
from mtaq.client.testing import make_message, run_script

MAIL = b"From: Ann <ann@example.org>\nTo: bob@example.net\nSubject: hi\n\nbody\n"


@pytest.mark.parametrize("prefix", [b"", b"\xef\xbb\xbf", b"From ann Mon Mar 1 12:00:00 2026\n"])
def test_make_message_reads_eml_file(tmp_path: Path, prefix: bytes) -> None:
    (tmp_path / "a.eml").write_bytes(prefix + MAIL)
    message = make_message(tmp_path / "a.eml", idempotency_key="k")
    assert (message.envelope, message.recipient) == ("ann@example.org", "bob@example.net")
    assert (message.content, message["idempotency-key"]) == (MAIL.replace(b"\n", b"\r\n"), "k")


def test_run_script_supports_script_that_opens_its_own_connection() -> None:
    def main() -> None:
        with sync.connect("amqp://127.0.0.1:1/") as queues:
            queues.stop_on_signals()
            queues.declare("review")
            for batch in queues.consume("inbox", batch=2):
                with batch:
                    for message in batch:
                        message.forward("review" if message["n"] else "outbox", delay=60)

    published = run_script(main, *({"n": n} for n in range(3)))
    assert [message["n"] for message in published["review"]] == [1, 2]
    assert [message.delay for message in published["outbox"]] == [timedelta(minutes=1)]


async def test_run_script_supports_async_function_that_sends_copies() -> None:
    async def archive(queues: Queues) -> None:
        async for message in queues.consume("inbox"):
            async with message:
                message.forward()
                message["recipient"] = "archive@example.net"
                message.forward()

    outbox = run_script(archive, MAIL)["outbox"]
    assert [message.recipient for message in outbox] == ["bob@example.net", "archive@example.net"]


def test_script_errors_are_raised_or_dead_letter_the_message() -> None:
    def route(queues: sync.Queues) -> None:
        for message in queues.consume("inbox"):
            with message:
                message.forward(message["queue"])

    with pytest.raises(KeyError):
        run_script(route, MAIL)
    with pytest.raises(UnconfirmedPublish):
        run_script(route, {"queue": "typo"})
    published = run_script(route, MAIL, {"queue": "other"}, queues=["other"], raise_errors=False)
    assert (len(published["dead"]), len(published["other"])) == (1, 1)
