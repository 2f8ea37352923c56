"""Loading a ``handle`` function, and running it without a broker."""

from __future__ import annotations

import functools
import sys
from pathlib import Path

import pytest

from mtaq.client import BadMessage
from mtaq.client.script.failures import choose_retry_delay_s
from mtaq.client.script.loading import UnusableScript, load_handler
from mtaq.client.testing import make_message, make_messages, run_handler, run_script

MAIL = b"From: ann@example.org\nTo: bob@example.net, eve@example.net\nBcc: joe@example.net\nSubject: hi\n\nbody\n"
LOOP = (
    "from mtaq.client.sync import connect\nraise SystemExit('ran')\nfor message in connect('').consume('inbox'): pass\n"
)


@pytest.fixture(autouse=True)
def _restore_import_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", sys.path.copy())


@pytest.mark.parametrize(
    ("source", "problem"),
    [
        ("", "no function called handle"),
        ("def handel(message): pass", "handel"),
        ("def handle(message)\n", "SyntaxError"),
        ("\0", "null bytes"),
        ("import no_such_module", "no_such_module"),
        ("raise SystemExit(0)", "SystemExit"),
        ("handle = 5", "must be a function"),
        ("class handle:\n    def __init__(self, message): pass", "must be a function"),
        ("def handle(message): yield", "yield"),
        ("async def handle(message): yield", "yield"),
        ("def handle(): pass", "one argument"),
        ("def handle(message, queues): pass", "one argument"),
        (LOOP, "python"),
        ("def handle(message): pass\n" + LOOP, "python"),
    ],
)
def test_unusable_script_is_explained(tmp_path: Path, source: str, problem: str) -> None:
    (tmp_path / "script.py").write_text(source)
    with pytest.raises(UnusableScript) as raised:
        load_handler(tmp_path / "script.py")
    assert problem in str(raised.value).replace(str(tmp_path), "")


def test_each_recipient_gets_the_smtp_server_s_message() -> None:
    messages = make_messages(MAIL)
    assert [(each.recipient, each["message-id"][-2:], each.is_first) for each in messages] == [
        ("bob@example.net", ".1", True), ("eve@example.net", ".2", False), ("joe@example.net", ".3", False),
    ]  # fmt: skip
    assert messages[1]["extracted"]["subject"] == "hi"
    assert messages[0].content.startswith(b"Received: ")
    assert b"joe@" not in messages[0].content
    assert make_message(MAIL).keys() == messages[0].keys()


@pytest.mark.parametrize(
    "saved",
    [
        MAIL.decode().encode("utf-16"),
        MAIL.replace(b"\n", b"\r"),
        b"\r\nFrom - Mon Mar 1 12:00:00 2026\r\n" + MAIL,
        b"%d   \n%b<plist/>" % (len(MAIL), MAIL),
        MAIL.replace(b"To: ", b"Cc: Sales Team, undisclosed-recipients:;\nTo: "),
    ],
)
def test_saved_files_are_read_as_people_save_them(saved: bytes) -> None:
    assert [(each.envelope, each.text.strip()) for each in make_messages(saved)] == [("ann@example.org", "body")] * 3


@pytest.mark.parametrize(
    ("action", "outcome", "published"),
    [
        (lambda message: None, "deliver", [("outbox", "bob@example.net")]),
        (lambda message: message, "deliver", [("outbox", "bob@example.net")]),
        (lambda message: message.forward(), "deliver", [("outbox", "bob@example.net")]),
        (lambda message: message.forward("review"), "forward", [("review", "bob@example.net")]),
        (lambda message: message.reject("no"), "reject", []),
        (lambda message: message.hold("why"), "hold", []),
        (lambda message: message.bcc("a@b.test"), "deliver", [("outbox", "a@b.test"), ("outbox", "bob@example.net")]),
        (lambda message: message.discard() or message.send(MAIL, "a@b.test"), "discard", [("outbox", "a@b.test")]),
        (lambda message: False, "retry", []),
        (lambda message: "reject", "retry", []),
        (lambda message: sys.exit(), "retry", []),
        (lambda message: message.ack(), "retry", []),
        (lambda message: message.requeue(), "retry", []),
        (lambda message: message.update(value=object()), "retry", []),
        (lambda message: message.update(headers={"Subject": "x"}), "invalid", [("outbox", "bob@example.net")]),
        (lambda message: message.update(recipient="bob"), "invalid", [("outbox", "bob")]),
    ],
)
@pytest.mark.parametrize("is_async", [False, True])
def test_handler_outcomes(action, outcome: str, published: list[tuple[str, str]], is_async: bool) -> None:
    async def handle(action, message):
        return action(message)

    handler = functools.partial(handle, action) if is_async else action
    [handled] = run_handler(handler, make_messages(MAIL)[0], raise_errors=False)
    assert (handled.outcome, [(each.queue, each.recipient) for each in handled.published]) == (outcome, published)


def test_returning_only_acknowledges_on_another_queue() -> None:
    assert [each.outcome for each in run_handler(lambda message: None, MAIL, queue="local")] == ["acknowledge"] * 3


def test_output_that_delivery_would_not_accept_fails_the_test() -> None:
    def handle(message):
        message["headers"] = {"Subject": "x"}

    def loop(queues):
        for message in queues.consume("inbox"):
            with message:
                handle(message)
                message.forward()

    with pytest.raises(BadMessage):
        run_handler(handle, MAIL)
    with pytest.raises(BadMessage):
        run_script(loop, MAIL)
    published = run_script(loop, MAIL, raise_errors=False)
    assert (len(published["outbox"]), len(published["dead"])) == (0, 3)


@pytest.mark.parametrize(
    ("failure_count", "remaining_s", "delay_s"),
    [(1, 9999, 5), (2, 9999, 5), (3, 9999, 30), (11, 9999, 300), (11, 299, 30), (11, 1, 5), (1, 0, None)],
)
def test_retry_delay_grows_and_then_fits_the_expiry(failure_count: int, remaining_s: int, delay_s: int | None) -> None:
    assert choose_retry_delay_s(failure_count, remaining_s) == delay_s
