"""A received message before it is published."""

from __future__ import annotations

from typing import Any

import pytest

from mtaq.model.address import Address
from mtaq.model.errors import BadMessage
from mtaq.protocols.smtp.dsn import RecipientDsn
from mtaq.protocols.smtp.server_events import MailTransaction
from mtaq.receive.message import ReceivedMessage
from tests.unit.receive.fakes import NOW, facts, policy

pytestmark = pytest.mark.compiled

ONE, TWO, THREE, NEW = (Address(name, "example.com") for name in ("one", "two", "three", "new"))
CONTENT = b"Subject: hello\r\n\r\nhello\r\n"


def draft(content: bytes = CONTENT, **transaction: Any) -> ReceivedMessage:
    """Return a message for three recipients."""
    begun = MailTransaction(reverse_path=Address("ada", "example.org"), forward_paths=[ONE, TWO, THREE], **transaction)
    return ReceivedMessage.from_transaction(begun, content, facts(policy()), transaction_id="srv.id", now=NOW)


def ids(received: ReceivedMessage) -> dict[str, str]:
    """Return the id of each recipient."""
    return {str(one.address): one.message_id for one in received.recipients}


def test_hook_json_lists_all_recipients_in_one_object() -> None:
    seen = draft().to_json()
    assert seen["recipients"] == ["one@example.com", "two@example.com", "three@example.com"]
    assert (seen["message-id"], seen["mime"], seen["size"]) == ("srv.id", CONTENT.decode(), len(CONTENT))
    assert "recipient" not in seen
    assert "mime-base64" in draft(b"Subject: \xff\r\n\r\n").to_json()


def test_hook_cannot_change_connection_time_or_size() -> None:
    received = draft()
    seen = received.to_json()
    received.apply_changes(
        seen | {"connection": {}, "received": "1970-01-01 00:00:00", "size": 1, "tags": ["a"]}, [ONE]
    )
    now = received.to_json()
    assert now == seen | {"tags": ["a"], "recipients": ["one@example.com"]}


def test_recipients_keep_their_message_ids_when_hook_reorders_them() -> None:
    received = draft()
    received.apply_changes(received.to_json(), [THREE, NEW, ONE])
    assert ids(received) == {
        "three@example.com": "srv.id.3", "new@example.com": "srv.id.4", "one@example.com": "srv.id.1",
    }  # fmt: skip


def test_id_of_removed_recipient_is_not_reused() -> None:
    received = draft()
    received.apply_changes(received.to_json(), [ONE])
    received.apply_changes(received.to_json(), [ONE, NEW])
    assert ids(received) == {"one@example.com": "srv.id.1", "new@example.com": "srv.id.4"}


def test_duplicate_recipient_gets_a_new_id() -> None:
    received = draft()
    received.apply_changes(received.to_json(), [ONE, ONE])
    assert [one.message_id for one in received.recipients] == ["srv.id.1", "srv.id.4"]


@pytest.mark.parametrize("message", [{}, {"mime": 1}, {"mime-base64": "?"}])
def test_missing_or_invalid_content_raises_bad_message(message: dict[str, Any]) -> None:
    with pytest.raises(BadMessage):
        draft().apply_changes(message, [ONE])


def test_dsn_parameters_are_set_per_recipient() -> None:
    received = draft(ret="HDRS", envid="x", dsn={1: RecipientDsn(("SUCCESS", "DELAY"), "rfc822;two@example.com")})
    assert [one.properties for one in received.recipients] == [
        {"dsn": {"ret": "HDRS", "envid": "x"}},
        {"dsn": {"ret": "HDRS", "envid": "x", "notify": "SUCCESS,DELAY", "orcpt": "rfc822;two@example.com"}},
        {"dsn": {"ret": "HDRS", "envid": "x"}},
    ]


def test_repr_does_not_contain_content() -> None:
    assert "hello" not in repr(draft())
