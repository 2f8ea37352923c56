"""Validation of the changes that a hook makes to a message."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import pytest

from mtaq.hooks.change import MAX_RECIPIENTS, validate_message
from mtaq.hooks.code import HookFailure
from mtaq.hooks.objects import HookMessage
from mtaq.model.decision import READ_ONLY_PROPERTIES

MESSAGE: dict[str, Any] = {
    "message-id": "relay1.06eaih8a000020g30g2gc1o814",
    "envelope": "a@example.org",
    "recipients": ["b@example.net", "c@example.net"],
    "received": "2026-03-01 12:00:00",
    "hostname": "relay.example.org",
    "connection": {"remote-ip": "192.0.2.1", "local-ip": "192.0.2.10"},
    "size": 21,
    "body": "8bitmime",
    "checks": [{"spf": "pass"}],
    "mime": "Subject: x\r\n\r\nhello\r\n",
}


def changed(**properties: Any) -> dict[str, Any]:
    """Return the message with the given properties changed; ``_`` in a name stands for a dash."""
    return {**MESSAGE, **{name.replace("_", "-"): value for name, value in properties.items()}}


@pytest.mark.parametrize(
    "properties",
    [
        {"tags": ["x"]},
        {"envelope": ""},
        {"envelope": "other@example.org"},
        {"recipients": ["c@example.net"]},
        {"recipients": ["new@example.com", "b@example.net"]},
        {"mime": "Subject: y\r\n\r\nnew\r\n"},
        {"priority": 5},
        {"ips": ["192.0.2.11"]},
        {"maxattempts": 3, "retries": [60, 120]},
        {"queues": {"results": None}},
        {"headers": {"prepend": {"X-Seen": "yes"}}},
        {"key": 4711},
        {"order": {"number": 4711, "lines": [1, 2.5, None]}},
        {"extracted": {"subject": "y"}},
        {"recipients": ["user@bücher.example"]},
    ],
)
def test_hook_can_change_addresses_content_and_custom_properties(properties):
    assert validate_message(changed(**properties), MESSAGE) == changed(**properties)


@pytest.mark.parametrize("name", READ_ONLY_PROPERTIES)
def test_read_only_properties_are_restored(name):
    original = {**MESSAGE, "tags": []}
    without = {key: value for key, value in original.items() if key != name}
    forged = "7bit" if name == "body" else "forged"
    assert validate_message({**original, name: forged, "tags": ["x"]}, original) == {**original, "tags": ["x"]}
    assert validate_message({**without, "tags": ["x"]}, original) == {**original, "tags": ["x"]}
    assert validate_message({**original, "tags": ["x"]}, without) == {**without, "tags": ["x"]}


@pytest.mark.parametrize("name", ["recipient", "refused", "report", "results"])
def test_properties_reserved_for_later_stages_are_removed(name):
    assert validate_message({**changed(tags=["x"]), name: "forged"}, MESSAGE) == changed(tags=["x"])


def test_message_property_named_hook_survives_a_hook_call():
    """An X-MQ-Hook header creates it, and mtaq overwrites it while calling the hook."""
    original = {**MESSAGE, "hook": "line"}
    assert validate_message({**original, "hook": "message", "tags": ["x"]}, original) == {**original, "tags": ["x"]}


def test_hook_change_preserves_null_sender():
    original = {**MESSAGE, "envelope": ""}
    assert validate_message({**original, "tags": ["x"]}, original) == {**original, "tags": ["x"]}


@pytest.mark.parametrize(
    "properties",
    [
        {"recipients": []},
        {"recipients": "b@example.net"},
        {"recipients": None},
        {"recipients": ["not an address"]},
        {"recipients": ["b@example.net", 5]},
        {"recipients": ["<b@example.net>"]},
        {"recipients": ["b@example.net\r\nRCPT TO:<x@example.org>"]},
        {"recipients": ["müller@example.net"]},
        {"recipients": [["b@example.net"]]},
        {"recipients": [f"u{number}@example.net" for number in range(MAX_RECIPIENTS + 1)]},
        {"envelope": None},
        {"envelope": 5},
        {"envelope": "nobody"},
        {"envelope": "a@example.org\n"},
        {"mime": 5},
        {"mime": ["Subject: x"]},
        {"mime": "\ud800"},
        {"mime": "new", "mime_base64": "bmV3"},
        {"mime_base64": "not base64!"},
        {"priority": "high"},
        {"tags": object()},
        {"tags": {1, 2}},
        {"order": {5: "x"}},
        {"order": 2**70},
        {"order": "\ud800"},
        {"retries": "often"},
        {"maxdelivertime": "tomorrow"},
        {"nextattempt": {"time": "tomorrow"}},
        {"security": "secret"},
        {"queues": {"results": "amq.direct"}},
        {"smarthost": {"hostname": "bad host"}},
    ],
)
def test_invalid_message_returned_by_hook_is_a_hook_failure(properties):
    with pytest.raises(HookFailure):
        validate_message(changed(**properties), MESSAGE)


@pytest.mark.parametrize("value", [None, [], "x", 5, {5: "x"}])
def test_non_object_message_is_a_hook_failure(value):
    with pytest.raises(HookFailure):
        validate_message(value, MESSAGE)


def test_recipients_and_envelope_are_required_but_content_is_optional():
    for name in ("recipients", "envelope"):
        with pytest.raises(HookFailure):
            validate_message({key: value for key, value in MESSAGE.items() if key != name}, MESSAGE)
    without = {key: value for key, value in MESSAGE.items() if key != "mime"}
    assert validate_message({**without, "tags": ["x"]}, MESSAGE) == changed(tags=["x"])
    assert validate_message({**without, "mime": None, "tags": ["x"]}, MESSAGE) == changed(tags=["x"])


def test_recipients_are_normalized_and_deduplicated_in_order():
    found = validate_message(changed(recipients=["N@EXAMPLE.com", "c@example.net", "N@example.com"]), MESSAGE)
    assert found is not None
    assert found["recipients"] == ["N@example.com", "c@example.net"]


def test_original_recipients_are_not_revalidated():
    """A bare "postmaster" (RFC 5321 §4.1.1.3) would fail mailbox validation."""
    original = {**MESSAGE, "recipients": ["postmaster", "b@example.net"]}
    found = validate_message({**original, "recipients": ["postmaster"]}, original)
    assert found == {**original, "recipients": ["postmaster"]}


def test_recipient_limit_does_not_apply_to_original_recipients():
    many = [f"u{number}@example.net" for number in range(MAX_RECIPIENTS + 1)]
    original = {**MESSAGE, "recipients": many}
    assert validate_message({**original, "tags": ["x"]}, original) == {**original, "tags": ["x"]}


def test_non_ascii_recipient_can_be_added_with_smtputf8():
    original = {**MESSAGE, "smtputf8": True}
    found = validate_message({**original, "recipients": ["müller@example.net"]}, original)
    assert found == {**original, "recipients": ["müller@example.net"]}


@pytest.mark.parametrize(
    ("given", "kept"),
    [
        ({"mime": "a\nb\r\nc\rd"}, {"mime": "a\r\nb\r\nc\r\nd"}),
        ({"mime-base64": "/w=="}, {"mime-base64": "/w=="}),
        ({"mime-base64": "YQpi"}, {"mime": "a\r\nb"}),
        ({"mime": MESSAGE["mime"], "mime-base64": "/w=="}, {"mime-base64": "/w=="}),
    ],
)
def test_new_content_is_normalized_to_crlf_and_replaces_old(given, kept):
    without = {key: value for key, value in MESSAGE.items() if key != "mime"}
    assert validate_message({**without, **given}, MESSAGE) == {**without, **kept}


def test_binarymime_content_keeps_its_line_endings():
    """See RFC 3030 §3."""
    original = {**MESSAGE, "body": "binarymime"}
    found = validate_message({**original, "mime": "a\nb"}, original)
    assert found == {**original, "mime": "a\nb"}


def test_message_returned_unmodified_by_hook_counts_as_no_change():
    assert validate_message(dict(MESSAGE), MESSAGE) is None
    assert validate_message(changed(size=1, hook="message"), MESSAGE) is None


def test_python_values_are_converted_to_json_types():
    found = validate_message(changed(when=datetime(2026, 3, 1, tzinfo=UTC), pair=(1, 2)), MESSAGE)
    assert found is not None
    assert found["pair"] == [1, 2]
    assert isinstance(found["when"], str)


STORED: dict[str, Any] = {name: value for name, value in MESSAGE.items() if name != "mime"} | {
    "key": "films/one.eml",
    "mime-header": "Subject: x\r\n\r\n",
}


@pytest.mark.parametrize(
    ("changes", "content"),
    [
        ({"tags": ["film"]}, {"key": "films/one.eml", "mime-header": "Subject: x\r\n\r\n"}),
        ({"mime-header": "Subject: y\n\n"}, {"key": "films/one.eml", "mime-header": "Subject: y\r\n\r\n"}),
        ({"mime": "Subject: z\r\n\r\nshort\r\n"}, {"mime": "Subject: z\r\n\r\nshort\r\n"}),
    ],
)
def test_stored_body_is_kept_unless_whole_content_is_replaced(changes, content):
    result = validate_message({**STORED, **changes}, STORED)
    assert result is not None
    assert {name: value for name, value in result.items() if name.startswith("mime") or name == "key"} == content


@pytest.mark.parametrize(
    "changes",
    [{"mime-header": "Subject: y\r\n"}, {"mime-header": "Subject: y\r\n\r\nbody\r\n"}, {"key": "films/two.eml"}],
)
def test_invalid_mime_header_or_changed_store_key_is_a_hook_failure(changes):
    with pytest.raises(HookFailure):
        validate_message({**STORED, **changes}, STORED)


def test_python_hook_can_edit_headers_of_stored_message():
    message = HookMessage.of(STORED)
    message.content = b"X-Seen: yes\r\n" + message.content
    result = validate_message(message, STORED)
    assert result is not None
    assert result["mime-header"] == "X-Seen: yes\r\nSubject: x\r\n\r\n"
    assert result["key"] == STORED["key"]
