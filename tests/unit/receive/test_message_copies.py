"""The extra copy for ``smtp-archive``."""

from __future__ import annotations

import json

import pytest

from mtaq.model.address import Address
from mtaq.protocols.smtp.server_events import MailTransaction
from mtaq.receive.message import ReceivedMessage, encode_inbox
from tests.unit.receive.fakes import NOW, facts, policy

pytestmark = pytest.mark.compiled

JOURNAL = Address("journal", "archive.test")


def draft(**properties: object) -> ReceivedMessage:
    """Return a message for two recipients."""
    transaction = MailTransaction(
        reverse_path=Address("ada", "example.org"),
        forward_paths=[Address("grace", "example.com"), Address("bob", "example.net")],
    )
    received = ReceivedMessage.from_transaction(
        transaction, b"Subject: hello\r\n\r\n", facts(policy()), transaction_id="srv.id", now=NOW
    )
    received.properties |= properties
    return received


def published(received: ReceivedMessage, address: Address | None) -> dict[str, dict[str, object]]:
    """Return the JSON of each recipient, by its address."""
    recipients = received.recipients_with_bcc(address)
    objects = [json.loads(body) for _, body in encode_inbox(received.properties, recipients, received.content)]
    return {one["recipient"]: one for one in objects}


def test_archive_is_added_as_recipient_with_notify_never() -> None:
    found = published(draft(), JOURNAL)
    assert list(found) == ["grace@example.com", "bob@example.net", "journal@archive.test"]
    assert found["journal@archive.test"]["message-id"] == "srv.id.3"
    assert found["journal@archive.test"]["dsn"] == {"notify": "NEVER"}
    assert "dsn" not in found["grace@example.com"]


def test_senders_dsn_request_does_not_apply_to_archive() -> None:
    found = published(draft(dsn={"notify": "SUCCESS"}), JOURNAL)
    assert found["bob@example.net"]["dsn"] == {"notify": "SUCCESS"}
    assert found["journal@archive.test"]["dsn"] == {"notify": "NEVER"}


def test_archive_that_is_already_a_recipient_gets_no_second_copy() -> None:
    found = draft().recipients_with_bcc(Address("bob", "example.net"))
    assert [str(one.address) for one in found] == ["grace@example.com", "bob@example.net"]


def test_recipients_are_unchanged_without_archive() -> None:
    assert len(published(draft(dsn={"notify": "SUCCESS"}), None)) == 2
