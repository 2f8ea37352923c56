"""What came out of the outbox."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from mtaq.deliver.intake import journal_key, needs_journal_lookup


def consumed(body: bytes = b"{}", publish_id: str = "m1", **properties):
    return SimpleNamespace(body=body, publish_id=publish_id, **{"redelivered": False, "headers": {}, **properties})


def test_the_key_names_one_publish():
    """The same for every redelivery; another body or another publish_id is another message."""
    assert journal_key(consumed()) == journal_key(consumed(redelivered=True, headers={"x-delivery-count": 1}))
    keys = [
        journal_key(consumed(body, name)) for body, name in [(b"{}", "m1"), (b"{}", "m2"), (b"{ }", "m1"), (b"{}", "")]
    ]
    assert len(set(keys)) == 4
    assert journal_key(consumed(b"b", "a")) != journal_key(consumed(b"", "a\0b"))


@pytest.mark.parametrize(
    ("properties", "attempts", "contested", "expected"),
    [
        ({}, 0, False, False),
        ({"redelivered": True}, 0, False, True),
        ({"headers": {"redelivered": True}}, 0, False, True),
        ({"headers": {"redelivered": False}}, 0, False, False),
        ({}, 1, False, True),
        ({}, 0, True, True),
        ({"publish_id": ""}, 1, True, False),
        ({"publish_id": "", "redelivered": True}, 0, False, True),
    ],
)
def test_the_journal_is_asked_when_there_may_be_an_entry(properties, attempts, contested, expected):
    """Not for fresh messages: that would cost, and equal JSON without a publish_id must not be mistaken."""
    assert needs_journal_lookup(consumed(**properties), attempts=attempts, is_contested=contested) is expected
