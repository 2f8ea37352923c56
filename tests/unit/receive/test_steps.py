"""What happens to a message before it is published: fields, what is read of it, the operator's code."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from mtaq.mailauth.authres_forged import remove_forged_results
from mtaq.model.address import Address
from mtaq.model.codec import decode_content
from mtaq.model.decision import Decision, accept
from mtaq.model.reply import Reply
from mtaq.receive import steps
from mtaq.receive.checks import CheckRunner
from mtaq.receive.intake import Intake, IntakeOptions
from mtaq.receive.policy import PortPolicy
from mtaq.smtp.server_events import MailTransaction
from tests.unit.receive.checking import SPAM, Dns, Filter
from tests.unit.receive.fakes import NOW, Names, PromptBroker, State, event_log, facts, no_evidence, policy, settings

CONTENT = b"Subject: hello\r\nX-MQ-Tag: a\r\nX-MQ-Mime: evil\r\n\r\nhello\r\n"
HTML = b"Content-Type: text/html\r\n\r\n<p>hello</p>\r\n"


class Taken(NamedTuple):
    """What became of a message.

    Attributes:
        reply: What the client was told.
        json: What was published; empty when nothing was.
        content: Its content, without the fields that we write.
        log: The line that is written of each message.
    """

    reply: Reply
    json: dict[str, Any]
    content: bytes
    log: dict[str, Any]


async def take(content: bytes, port_policy: PortPolicy) -> Taken:
    """Take a message on a port."""
    broker, (events, lines) = PromptBroker(), event_log()
    intake = Intake(
        IntakeOptions(inbox="inbox", server_id="test", broker_max_bytes=None), broker=broker, state=State(),
        rejected_mail=no_evidence(broker), events=events, clock=lambda: NOW,
    )  # fmt: skip
    transaction = MailTransaction(Address("ada", "example.org"), forward_paths=[Address("grace", "example.com")])
    reply = await intake.accept(transaction, content, facts(port_policy))
    found = json.loads(broker.parcels[0][1].body) if broker.parcels else {}
    _, _, taken = decode_content(found).partition(b"@relay.test>\r\n") if found else (b"", b"", b"")
    return Taken(reply, found, taken, lines.records[-1])


async def prepared(content: bytes = CONTENT, **options: str) -> Taken:
    return await take(content, policy(**options))


async def test_fields_are_taken() -> None:
    """Fields become properties and leave the content; reserved ones leave it only."""
    made = await prepared()
    assert made.content == b"Subject: hello\r\n\r\nhello\r\n"
    assert made.json["tags"] == ["a"]
    assert "evil" not in made.json["mime"]


async def test_fields_of_strangers_are_taken_out_and_ignored() -> None:
    """Under `trusted`, whoever is no friend sets nothing and is not refused either."""
    made = await prepared(CONTENT.replace(b"X-MQ-Tag: a", b"X-MQ-Priority: no number"), smtp_extract="trusted")
    assert made.content == b"Subject: hello\r\n\r\nhello\r\n"
    assert "priority" not in made.json
    made = await prepared(smtp_extract="trusted", smtp_extract_range="198.51.100.0/24")
    assert made.json["tags"] == ["a"]


@pytest.mark.parametrize(
    ("options", "tags"),
    [
        ({"smtp_range": "198.51.100.0/24"}, ["a"]),
        ({"smtp_range": "198.51.100.0/24", "smtp_relay": "none"}, None),
        ({"smtp_range": "0.0.0.0/0", "smtp_relay": "none", "smtp_extract_range": "198.51.100.0/24"}, ["a"]),
    ],
)
async def test_extract_relay_trusts_clients_that_may_relay(options, tags):
    result = await prepared(smtp_extract="relay", **options)
    assert result.json.get("tags") == tags
    assert b"X-MQ" not in result.content


async def test_fields_are_left_where_they_are() -> None:
    """Under `false` they are fields like all others."""
    made = await prepared(smtp_extract="false")
    assert made.content == CONTENT
    assert made.json["extracted"]["headers"]["x-mq-tag"] == "a"


async def test_a_wrong_value_is_refused() -> None:
    """The reply names the field."""
    assert (
        await prepared(b"X-MQ-Priority: urgent\r\n\r\n")
    ).reply.text == "x-mq-priority: expected a whole number from 0 to 255"


async def test_what_is_read() -> None:
    """`smtp-parse` says how much of the content is read: nothing, its header section, all of it."""
    assert "extracted" not in (await prepared(smtp_parse="none")).json
    headers = (await prepared()).json["extracted"]
    assert headers["subject"] == "hello"
    assert headers["envelope"] == {"local": "ada", "domain": "example.org"}
    assert "x-mq-tag" not in headers["headers"]
    assert "text" not in headers
    assert (await prepared(smtp_parse="full")).json["extracted"] == headers | {
        "text": "hello\r\n",
        "attachments": [],
    }


async def test_envelope_of_a_field_counts() -> None:
    """What is read follows what the fields said."""
    made = await prepared(b"X-MQ-Envelope: <>\r\n\r\n")
    assert made.json["extracted"]["envelope"] == {"local": "", "domain": ""}


@pytest.mark.plain
async def test_a_large_body_is_described_in_a_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """It says the same."""
    small = (await prepared(smtp_parse="full")).json["extracted"]
    monkeypatch.setattr(steps, "THREAD_THRESHOLD_BYTES", 1)
    assert (await prepared(smtp_parse="full")).json["extracted"] == small


# Checks.

GUARDED = b"From: ada@example.org\r\nX-MQ-Tag: a\r\n\r\nhello\r\n"


async def checked(
    content: bytes = GUARDED, *, dns: Dns | None = None, spam: Filter | None = None, **options: str
) -> Taken:
    """Take a message on a port with checks."""
    port_policy = policy(**options)
    port_policy.checks = CheckRunner(dns or Dns(), events=event_log()[0])
    port_policy.spam = spam
    return await take(content, port_policy)


async def test_checks_see_the_content_as_it_came() -> None:
    """They come before anything is taken out, and stand in the JSON."""
    spam = Filter()
    made = await checked(spam=spam, smtp_check="spf,spam")
    assert spam.seen == [GUARDED]
    assert made.content == GUARDED.replace(b"X-MQ-Tag: a\r\n", b"")
    assert [next(iter(item)) for item in made.json["checks"]] == ["spf", "spam"]
    assert made.json["checks"][0]["smtp.mailfrom"] == "ada@example.org"


async def test_without_checks_nothing_is_said() -> None:
    """There is no `checks` where nothing is checked."""
    assert "checks" not in (await checked()).json


async def test_a_message_that_is_refused() -> None:
    """The reason stands in the log, the results in the evidence."""
    options = {"smtp_check": "spf,spam", "smtp_check_reject": "spam"}
    refused = await checked(spam=Filter(SPAM), **options)
    assert (str(refused.reply), refused.json) == ("550 5.7.1 message rejected as spam", {})
    assert (refused.log["event"], refused.log["spam"]) == ("message.refused", "spam")
    assert (await checked(spam=Filter(), **options)).json["checks"][1]["spam"] == "ham"


@pytest.mark.plain
async def test_a_large_header_section_does_not_hold_up_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """Forged results are looked for in a thread there, and here where that is quicker."""
    looked: list[bool] = []

    def look(content: bytes, name: str) -> bytes:
        looked.append(threading.current_thread() is threading.main_thread())
        return remove_forged_results(content, name)

    monkeypatch.setattr(steps, "remove_forged_results", look)
    forged = b"Authentication-Results: relay.test; dmarc=pass\r\n"
    fields = b"X-Filler: y\r\n" * (steps.THREAD_THRESHOLD_BYTES // 10)
    assert forged not in (await prepared(fields + forged + b"\r\n", smtp_hostname="relay.test")).content
    assert looked
    assert not any(looked)
    looked.clear()
    await prepared(forged + b"\r\n" + fields, smtp_hostname="relay.test")
    assert looked
    assert all(looked)


async def test_forged_results_are_taken_out() -> None:
    """Whatever is checked, nobody else speaks in the name of a port of ours; other names stay."""
    forged = b"Authentication-Results: %s; dmarc=pass\r\n"
    content = b"".join(forged % name for name in (b"relay.test", b"FOUND.test", b"mx.example")) + GUARDED
    port_policy = PortPolicy(
        settings().receive(25), port=25, hostnames=Names(), broker_max_bytes=None, starttls=False,
        local_authserv_ids=("found.test",),
    )  # fmt: skip
    made = await take(content, port_policy)
    assert made.content == forged % b"mx.example" + GUARDED.replace(b"X-MQ-Tag: a\r\n", b"")


async def test_nobody_changes_what_was_found() -> None:
    """Operators' code sees the results, and what it makes of them does not count."""
    port_policy = policy(smtp_check="spf")
    port_policy.checks = CheckRunner(Dns(), events=event_log()[0])
    seen: list[Any] = []

    def change(message: dict[str, Any]) -> dict[str, Any]:
        seen.append(message["checks"][0]["spf"])
        return message | {"checks": [], "tags": ["b"]}

    port_policy.pipeline = Pipeline(change)  # type: ignore[assignment]  # run is all that is asked of it
    made = await take(GUARDED, port_policy)
    assert seen == ["pass"]
    assert (made.json["checks"][0]["spf"], made.json["tags"]) == ("pass", ["b"])


# After the operator's code.

Change = Callable[[dict[str, Any]], dict[str, Any]]


class Pipeline:
    """A pipeline of one function."""

    def __init__(self, change: Change) -> None:
        self._change = change

    async def run(self, message: dict[str, Any]) -> Decision:
        """Change the message."""
        return accept(self._change(dict(message)))


async def piped(change: Change, **options: str) -> dict[str, Any]:
    """Return `extracted` after a step changed the message."""
    port_policy = policy(**options)
    port_policy.pipeline = Pipeline(change)  # type: ignore[assignment]  # run is all that is asked of it
    found: dict[str, Any] = (await take(HTML, port_policy)).json.get("extracted", {})
    return found


async def test_changed_content_is_read_again() -> None:
    """HTML that a step took out of the content is not left in `extracted`."""
    plain = {"mime": "Subject: new\r\n\r\nplain\r\n"}
    found = await piped(lambda message: message | plain, smtp_parse="full")
    assert (found["subject"], found["text"]) == ("new", "plain\r\n")
    assert "html" not in found
    assert await piped(lambda message: message | plain, smtp_parse="none") == {}


async def test_what_a_step_described_is_described_again() -> None:
    """When a step had the body described, a later change of it counts, whatever `smtp-parse` says."""
    stale = {"html": "<script>", "attachments": [], "own": 1}
    changed = {"mime": "\r\nplain", "extracted": stale}
    for wanted in ("none", "headers"):
        found = await piped(lambda message: message | changed, smtp_parse=wanted)
        assert "html" not in found
        assert (found["text"], found["own"]) == ("plain", 1)


async def test_unchanged_content_is_not_read_again() -> None:
    """What a step wrote into `extracted` stays when it left the content alone."""
    found = await piped(lambda message: message | {"extracted": {"subject": "mine"}})
    assert found == {"subject": "mine", "recipient": {"local": "grace", "domain": "example.com"}}
