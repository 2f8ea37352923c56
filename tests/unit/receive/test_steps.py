"""Processing a message before it is published: X-MQ headers, parsing, checks and the pipeline."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from mtaq.model.address import Address
from mtaq.model.codec import decode_content
from mtaq.model.decision import Decision, accept
from mtaq.model.reply import Reply
from mtaq.protocols.mailauth.authres_forged import remove_forged_results
from mtaq.protocols.smtp.server_events import MailTransaction
from mtaq.receive import steps
from mtaq.receive.checks import CheckRunner
from mtaq.receive.intake import Intake, IntakeOptions
from mtaq.receive.policy import PortPolicy
from tests.unit.receive.checking import SPAM, Dns, Filter
from tests.unit.receive.fakes import NOW, Names, PromptBroker, State, event_log, facts, no_evidence, policy, settings

pytestmark = pytest.mark.compiled

CONTENT = b"Subject: hello\r\nX-MQ-Tag: a\r\nX-MQ-Mime: evil\r\n\r\nhello\r\n"
HTML = b"Content-Type: text/html\r\n\r\n<p>hello</p>\r\n"


class IntakeResult(NamedTuple):
    """The reply to a message, its published JSON (empty if none), its content without mtaq's headers, and its log
    record.
    """

    reply: Reply
    json: dict[str, Any]
    content: bytes
    log: dict[str, Any]


async def submit(content: bytes, port_policy: PortPolicy) -> IntakeResult:
    """Submit a message on a port."""
    broker, (events, lines) = PromptBroker(), event_log()
    intake = Intake(
        IntakeOptions(inbox="inbox", server_id="test", broker_max_bytes=None), broker=broker, state=State(),
        rejected_mail=no_evidence(broker), events=events, clock=lambda: NOW,
    )  # fmt: skip
    transaction = MailTransaction(Address("ada", "example.org"), forward_paths=[Address("grace", "example.com")])
    reply = await intake.accept(transaction, content, facts(port_policy))
    found = json.loads(broker.messages[0][1].body) if broker.messages else {}
    _, _, original_content = decode_content(found).partition(b"@relay.test>\r\n") if found else (b"", b"", b"")
    return IntakeResult(reply, found, original_content, lines.records[-1])


async def prepared(content: bytes = CONTENT, **options: str) -> IntakeResult:
    return await submit(content, policy(**options))


async def test_x_mq_headers_become_properties_and_are_removed() -> None:
    result = await prepared()
    assert result.content == b"Subject: hello\r\n\r\nhello\r\n"
    assert result.json["tags"] == ["a"]
    assert "evil" not in result.json["mime"]


async def test_x_mq_headers_from_untrusted_client_are_removed_and_ignored() -> None:
    result = await prepared(CONTENT.replace(b"X-MQ-Tag: a", b"X-MQ-Priority: no number"), smtp_extract="trusted")
    assert result.content == b"Subject: hello\r\n\r\nhello\r\n"
    assert "priority" not in result.json
    result = await prepared(smtp_extract="trusted", smtp_extract_range="198.51.100.0/24")
    assert result.json["tags"] == ["a"]


@pytest.mark.parametrize(
    ("options", "tags"),
    [
        ({"smtp_range": "198.51.100.0/24"}, ["a"]),
        ({"smtp_range": "198.51.100.0/24", "smtp_relay": "none"}, None),
        ({"smtp_range": "0.0.0.0/0", "smtp_relay": "none", "smtp_extract_range": "198.51.100.0/24"}, ["a"]),
    ],
)
async def test_smtp_extract_relay_honours_x_mq_headers_of_clients_that_may_relay(options, tags):
    result = await prepared(smtp_extract="relay", **options)
    assert result.json.get("tags") == tags
    assert b"X-MQ" not in result.content


async def test_x_mq_headers_are_kept_when_extraction_is_off() -> None:
    result = await prepared(smtp_extract="false")
    assert result.content == CONTENT
    assert result.json["extracted"]["headers"]["x-mq-tag"] == "a"


async def test_invalid_x_mq_value_is_rejected_with_header_name() -> None:
    assert (
        await prepared(b"X-MQ-Priority: urgent\r\n\r\n")
    ).reply.text == "x-mq-priority: expected a whole number from 0 to 255"


async def test_smtp_parse_controls_how_much_is_extracted() -> None:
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


async def test_extracted_envelope_reflects_x_mq_envelope() -> None:
    result = await prepared(b"X-MQ-Envelope: <>\r\n\r\n")
    assert result.json["extracted"]["envelope"] == {"local": "", "domain": ""}


@pytest.mark.plain
async def test_large_body_parsed_in_thread_gives_same_result(monkeypatch: pytest.MonkeyPatch) -> None:
    small = (await prepared(smtp_parse="full")).json["extracted"]
    monkeypatch.setattr(steps, "THREAD_THRESHOLD_BYTES", 1)
    assert (await prepared(smtp_parse="full")).json["extracted"] == small


# Checks.

GUARDED = b"From: ada@example.org\r\nX-MQ-Tag: a\r\n\r\nhello\r\n"


async def checked(
    content: bytes = GUARDED, *, dns: Dns | None = None, spam: Filter | None = None, **options: str
) -> IntakeResult:
    """Submit a message on a port with checks."""
    port_policy = policy(**options)
    port_policy.checks = CheckRunner(dns or Dns(), events=event_log()[0])
    port_policy.spam = spam
    return await submit(content, port_policy)


async def test_checks_run_on_original_content() -> None:
    spam = Filter()
    result = await checked(spam=spam, smtp_check="spf,spam")
    assert spam.seen == [GUARDED]
    assert result.content == GUARDED.replace(b"X-MQ-Tag: a\r\n", b"")
    assert [next(iter(item)) for item in result.json["checks"]] == ["spf", "spam"]
    assert result.json["checks"][0]["smtp.mailfrom"] == "ada@example.org"


async def test_checks_property_is_absent_without_checks() -> None:
    assert "checks" not in (await checked()).json


async def test_spam_rejection_is_logged_and_not_published() -> None:
    options = {"smtp_check": "spf,spam", "smtp_check_reject": "spam"}
    refused = await checked(spam=Filter(SPAM), **options)
    assert (str(refused.reply), refused.json) == ("550 5.7.1 message rejected as spam", {})
    assert (refused.log["event"], refused.log["spam"]) == ("message.refused", "spam")
    assert (await checked(spam=Filter(), **options)).json["checks"][1]["spam"] == "ham"


@pytest.mark.plain
async def test_large_header_section_is_scanned_in_a_thread(monkeypatch: pytest.MonkeyPatch) -> None:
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


async def test_forged_authentication_results_are_removed() -> None:
    forged = b"Authentication-Results: %s; dmarc=pass\r\n"
    content = b"".join(forged % name for name in (b"relay.test", b"FOUND.test", b"mx.example")) + GUARDED
    port_policy = PortPolicy(
        settings().receive(25), port=25, hostnames=Names(), broker_max_bytes=None, starttls=False,
        local_authserv_ids=("found.test",),
    )  # fmt: skip
    result = await submit(content, port_policy)
    assert result.content == forged % b"mx.example" + GUARDED.replace(b"X-MQ-Tag: a\r\n", b"")


async def test_pipeline_can_read_but_not_change_check_results() -> None:
    port_policy = policy(smtp_check="spf")
    port_policy.checks = CheckRunner(Dns(), events=event_log()[0])
    seen: list[Any] = []

    def change(message: dict[str, Any]) -> dict[str, Any]:
        seen.append(message["checks"][0]["spf"])
        return message | {"checks": [], "tags": ["b"]}

    port_policy.pipeline = Pipeline(change)  # type: ignore[assignment]  # run is all that is asked of it
    result = await submit(GUARDED, port_policy)
    assert seen == ["pass"]
    assert (result.json["checks"][0]["spf"], result.json["tags"]) == ("pass", ["b"])


# After the pipeline.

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
    found: dict[str, Any] = (await submit(HTML, port_policy)).json.get("extracted", {})
    return found


async def test_content_changed_by_pipeline_is_parsed_again() -> None:
    plain = {"mime": "Subject: new\r\n\r\nplain\r\n"}
    found = await piped(lambda message: message | plain, smtp_parse="full")
    assert (found["subject"], found["text"]) == ("new", "plain\r\n")
    assert "html" not in found
    assert await piped(lambda message: message | plain, smtp_parse="none") == {}


async def test_extracted_text_and_html_are_recomputed_after_pipeline_changes_content() -> None:
    stale = {"html": "<script>", "attachments": [], "own": 1}
    changed = {"mime": "\r\nplain", "extracted": stale}
    for wanted in ("none", "headers"):
        found = await piped(lambda message: message | changed, smtp_parse=wanted)
        assert "html" not in found
        assert (found["text"], found["own"]) == ("plain", 1)


async def test_extracted_property_set_by_pipeline_is_kept_if_content_is_unchanged() -> None:
    found = await piped(lambda message: message | {"extracted": {"subject": "mine"}})
    assert found == {"subject": "mine", "recipient": {"local": "grace", "domain": "example.com"}}
