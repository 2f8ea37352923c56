"""The retention rule of the message store."""

from datetime import UTC, datetime, timedelta

import pytest

from mtaq.storage.content.lifetime import Retention, find_referenced_names, group_entries, make_marker_name
from mtaq.storage.content.objects import StoredObject

NAME = "ab" * 16
WRITTEN = datetime(2026, 1, 1, tzinfo=UTC)
DAY = timedelta(days=1)


@pytest.mark.parametrize(
    ("day", "marked_on", "referenced", "action"),
    [
        (4, [], False, "keep"),
        (99, [], False, "mark"),
        (11, [5], False, "wait"),
        (12, [5], False, "delete"),
        (12, [5, 6], False, "wait"),
        (99, [5], True, "keep"),
        (99, [-1], False, "mark"),  # rewritten after it was marked
    ],
)
def test_retention_of_stored_message_depends_on_age_marker_objects_and_references(
    day: int, marked_on: list[int], referenced: bool, action: str
):
    released_note = f"{NAME}~{'0' * 16}~of~1"
    names = [NAME, released_note, *(make_marker_name(NAME, WRITTEN + each * DAY) for each in marked_on)]
    [entry] = group_entries(StoredObject(name, 1, WRITTEN) for name in names)
    assert released_note in entry.markers
    assert Retention(5 * DAY, 7 * DAY).decide(entry, referenced=referenced, now=WRITTEN + day * DAY) == action


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize(
    "body", ['{"key": "%s.1.2"}', '{"mime": {"attachments": [{"key":"%s"}]}}', '{"key": "%s', r'["{\"key\":\"%s\"}"]']
)
def test_message_store_keys_are_found_anywhere_in_a_queued_message(body: str, encoding: str):
    assert find_referenced_names((body % NAME).encode(encoding)) == {NAME}
