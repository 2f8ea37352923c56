"""Detecting a script's changes by comparing message summaries ("shapes")."""

from __future__ import annotations

import json

import pytest

from mtaq.telemetry.shape import MAX_PREFIX_BYTES, Difference, build_shape, diff_shapes, field_names, header_prefix

pytestmark = pytest.mark.compiled

RECEIVED = {"envelope": "a@example.org", "connection": {"remote-ip": "192.0.2.1"}, "tags": ["one"], "body": "7bit"}


def test_per_recipient_properties_and_received_header_do_not_count_as_script_changes():
    before = build_shape({**RECEIVED, "extracted": {"subject": "x"}}, 500, ["subject"])
    after = build_shape({**RECEIVED, "message-id": "x.1", "recipient": "b@example.com"}, 500, ["received", "subject"])
    assert diff_shapes(before, json.loads(json.dumps(after))) == []


def test_diff_lists_changed_properties_headers_and_size():
    before = build_shape(RECEIVED, 500, ["subject", "x-old"])
    after = build_shape({"envelope": "c@example.org", "tags": ["one"], "pool": "fast"}, 620, ["subject", "x-campaign"])
    assert diff_shapes(before, after) == [
        Difference("envelope", "a@example.org", "c@example.org", "changed"),
        Difference("pool", None, "fast", "set"),
        Difference("connection", None, None, "removed"),
        Difference("body", "7bit", None, "removed"),
        Difference("header x-campaign", None, None, "set"),
        Difference("header x-old", None, None, "removed"),
        Difference("content", "500 bytes", "620 bytes", "changed"),
    ]


def test_values_of_secret_and_custom_properties_are_not_stored():
    secret = {
        "smarthost": {"password": "hunter2"},
        "dkim": {"key": "hunter2"},
        "data": {"pin": "hunter2"},
        "own": "hunter2",
    }
    after = build_shape(secret, 0, None)
    assert after["properties"] == {name: {} for name in secret}
    assert [change.name for change in diff_shapes(build_shape({}, 0, None), after)] == [*secret]


def test_message_summary_lists_each_header_name_once_or_none_if_headers_are_too_long():
    content = b"Subject: x\r\n folded: no\r\nX-A: 1\r\nx-a: 2\r\n\r\nBody: no\r\n"
    assert field_names(header_prefix(content)) == ["subject", "x-a"]
    assert field_names(b"Subject: only") == ["subject"]
    assert field_names(b"X: y\r\n" * MAX_PREFIX_BYTES) is None
