"""The fast ``replace`` gives the same result as the standard one."""

import dataclasses

import pytest

from mtaq.deliver.attempt_result import AttemptResult
from mtaq.model.address import Address
from mtaq.model.outbox import decode_outbox
from mtaq.model.parking import Postponed
from mtaq.model.records import replace
from mtaq.protocols.smtp.client_commands import Transaction

pytestmark = pytest.mark.compiled

MESSAGE = b'{"recipient": "a@example.com", "mime": "x", "priority": 300, "smtputf8": true, "queues": {"dsn": null}}'


def read_fields(record):
    return {field.name: getattr(record, field.name) for field in dataclasses.fields(record)}


@pytest.mark.parametrize(
    ("record", "changes"),
    [
        (decode_outbox(MESSAGE), {"content": b"y", "smtputf8": False, "pool": "bulk"}),
        (AttemptResult(state="data", result="error", code=451, description="later", stale=True), {"code": None}),
        (Transaction(reverse_path=None, forward_paths=(Address("a", "b"),), content=b"", copies=None), {"ret": "FULL"}),
        (Postponed(1.5, "full", site="example.com"), {"wait_s": 2.0}),
    ],
)
def test_copy_has_the_changes_and_every_other_field_of_the_original(record, changes):
    before = read_fields(record)
    assert read_fields(replace(record, **changes)) == before | changes
    assert read_fields(record) == before
