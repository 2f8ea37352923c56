"""Copy IDs, which tell apart the copies that a script makes of one message."""

import base64
from datetime import UTC, datetime

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.model.copies import (
    COPIED_STEP,
    compute_checksum,
    compute_digest,
    derive_copy_id,
    format_amqp_id,
    identify,
    identify_body,
)
from mtaq.model.identity import recipient_id, transaction_id

NOW = datetime(2026, 3, 1, 12, 0, 0, 123000, tzinfo=UTC)
COPY_ID = recipient_id(transaction_id("relay-1", now=NOW, random_bytes=bytes(16)), 1)
MIME = "Message-ID: <1@example.org>\r\nSubject: Invoice\r\n\r\nHello\r\n"
MAIL = {"envelope": "ada@example.org", "recipient": "bob@example.com", "mime": MIME}
AMQP_ID = format_amqp_id(COPY_ID, compute_checksum(MAIL), step=COPIED_STEP + compute_digest(MAIL))
KEY = f"{'a' * 32}.1.50.5000.{'b' * 64}"


def identify_mail(amqp_id=AMQP_ID, **changes):
    return identify_body(amqp_id, orjson.dumps(MAIL | changes))


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"tags": ["seen"], "checked-at": 17},
        {"smarthost": None},
        {"mime": None, "mime-base64": base64.b64encode(MIME.encode()).decode()},
    ],
)
def test_republished_message_keeps_its_copy_id(changes):
    """A copy ID tells apart the messages that a consumer script publishes for one received message."""
    identity = identify_mail(**changes)
    assert (identity.id, identity.key, identity.arrived_at) == (COPY_ID, identify_mail().key, NOW)


DIFFERENT_MAIL = [
    {"recipient": "ann@example.com"},
    {"envelope": "billing@example.org"},
    {"mime": MIME.replace("Invoice", "Reminder")},
    {"mime": MIME.replace("Invoice", "Invoice\r\n 2")},
    {"mime": MIME.replace("<1@", "<2@")},
    {"mime": "Subject: Invoice\r\n\r\n" + MIME},
    {"mime": MIME.replace("Hello", "Hallo")},
    {"mime": "X-Checked: 12:00\r\n" + MIME},
    {"headers": {"replace": {"SUBJECT": "Reminder"}}},
    {"headers": {"prepend": {"X-Checked": "12:00"}}},
    {"data": {"name": "Ann"}},
    {"mime": {"subject": "Invoice", "text": "Hello"}},
    {"mime": None, "mime-base64": base64.b64encode(MIME.encode() + b"\xff").decode()},
    {"mime": None, "mime-header": MIME.removesuffix("Hello\r\n"), "key": KEY},
    {"mime": None, "mime-header": MIME.removesuffix("Hello\r\n"), "key": KEY.replace("b", "c")},
    {"smarthost": {"hostname": "archive.example.org"}},
    {"smarthost": {"hostname": "archive.example.org", "port": 2525}},
    {"route": "archive"},
    {"pool": "bulk"},
    {"ips": ["192.0.2.1"]},
]


@pytest.mark.parametrize("step", ["in", "", "dl" + "0" * 14])
def test_different_mail_under_an_amqp_id_without_digest_is_never_a_duplicate(step):
    amqp_id = format_amqp_id(COPY_ID, compute_checksum(MAIL), step=step)
    assert len({identify_mail(amqp_id, **changes).key for changes in [{}, *DIFFERENT_MAIL]}) == len(DIFFERENT_MAIL) + 1
    assert identify_mail(amqp_id).id == COPY_ID


def test_different_mail_never_shares_a_copy_id():
    assert len({identify_mail(**changes).id for changes in DIFFERENT_MAIL}) == len(DIFFERENT_MAIL)


@pytest.mark.parametrize("changes", DIFFERENT_MAIL)
def test_different_message_with_same_amqp_id_gets_derived_copy_id(changes):
    """A copy ID tells apart the messages that a consumer script publishes for one received message."""
    identity = identify_mail(**changes)
    assert identity.id != COPY_ID
    assert identity.key != identify_mail().key
    assert (identity.parent_id, identity.arrived_at) == (COPY_ID, NOW)
    assert identity == identify_mail(**changes)


@pytest.mark.parametrize("header", ["", "Message-ID:\r\n", "Message-ID: <>\r\n"])
def test_message_checksum_covers_whole_content_if_message_id_header_is_missing(header):
    mime = f"{header}Subject: Alert\r\n\r\nDisk 1 is full\r\n"
    variants = [
        {"mime": mime},
        {"mime": mime.replace("1", "2")},
        {"mime": mime, "headers": {"append": {"X-Disk": "1"}}},
        {"mime": None, "mime-header": mime, "key": KEY},
        {"mime": None, "mime-header": mime, "key": KEY.replace("b", "c")},
        {"mime": None, "key": "reports/1.eml"},
        {"mime": None, "key": "reports/2.eml"},
    ]
    assert len({compute_checksum(MAIL | changes) for changes in variants}) == len(variants)


@pytest.mark.parametrize("content", [MIME.encode(), "Subject: Grüße\n\nHello".encode(), b"Subject: \xff\r\n\r\n"])
def test_message_checksum_is_the_same_for_plain_and_base64_content(content):
    encoded = {"mime-base64": base64.b64encode(content).decode()}
    assert compute_checksum(encoded) == compute_checksum({"mime": content})


def test_messages_with_third_party_amqp_id_are_duplicates_only_if_bodies_are_identical():
    identity = identify_mail("order-1")
    assert identity == identify_mail("order-1")
    assert (identity.is_issued_by_mtaq, identity.arrived_at) == (False, None)
    assert len({identity.id, identify_mail("order-2").id, identify_mail("order-1", tags=["x"]).id}) == 3


def test_derived_ids_fit_in_an_amqp_id():
    copy_id = recipient_id(transaction_id("s" * 31, now=NOW, random_bytes=bytes(16)), 99_999)
    amqp_id = format_amqp_id(derive_copy_id(copy_id, b""), compute_checksum(MAIL), copy_id, "f" * 16)
    assert len(amqp_id) <= 255
    assert identify_mail(amqp_id).parent_id == copy_id


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(),
    lambda values: st.lists(values, max_size=2) | st.dictionaries(st.text(max_size=2), values, max_size=2),
    max_leaves=3,
)
NAMES = ["mime", "mime-base64", "mime-header", "mime-header-base64", "key", "headers", "data", "recipient", "copy-id"]


@given(st.dictionaries(st.sampled_from(NAMES), JSON))
def test_message_with_malformed_properties_still_gets_a_copy_id(properties):
    assert identify(AMQP_ID, b"", properties).parent_id == COPY_ID
