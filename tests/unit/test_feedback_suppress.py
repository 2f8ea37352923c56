"""Which feedback suppresses a recipient, and how far the suppression reaches."""

from __future__ import annotations

import base64
import email.header
import quopri
from dataclasses import replace
from datetime import timedelta

import orjson
import pytest

from mtaq.feedback.classify import classify_report
from mtaq.feedback.records import Feedback, SentMail
from mtaq.feedback.suppress import decide_suppression
from mtaq.feedback.tokens import Tokens, UnsubscribeLink, mask_token
from mtaq.model.times import utc_now
from mtaq.protocols.reports import Report
from mtaq.rules.database import open_database
from mtaq.rules.suppression_store import SuppressionStore
from mtaq.rules.suppressions import Suppression, describe_for_sender, format_feedback_reason

NOW = utc_now().replace(microsecond=0)
ANN = "ann@example.com"
SENT = SentMail(
    message_id="m.1", copy_id="c.1", recipient=ANN, address=ANN, envelope="ada@example.org", sender_domain="example.org"
)
COMPLAINT = Feedback("complaint", "reported as abuse")


def bounce(reply="550 5.1.1 no such user", content=b"", final_recipient=ANN, address=ANN):
    entry = {"final-recipient": final_recipient, "action": "failed", "status": "5.0.0", "diagnostic-code": reply}
    return classify_report(Report("dsn", {"recipients": [entry]}), address, content)


@pytest.mark.parametrize(
    "reply",
    [
        "550 5.1.1 <Ann@Example.com>: Recipient address rejected: User unknown in virtual mailbox table",
        "550 5.1.1 The email account that you tried to reach does not exist.",
        "550 5.1.10 RESOLVER.ADR.RecipientNotFound; Recipient not found by SMTP address lookup",
        "550 No such user 'ann@example.com'.",
    ],
)
def test_unknown_recipient_is_suppressed_for_all_senders_until_the_entry_expires(reply):
    feedback = bounce(reply, b"X-Failed-Recipients: Ann@example.com\r\n\r\n")
    assert decide_suppression(SENT, feedback, NOW) == Suppression(pattern=ANN, expires_at=NOW + timedelta(days=30))


def test_a_label_in_a_bounce_is_not_another_address():
    mail = replace(SENT, address="ann@bücher.example")
    feedback = bounce(final_recipient="ann@xn--bcher-kva.example", address=mail.address)
    assert decide_suppression(mail, feedback, NOW) is not None


@pytest.mark.parametrize(
    "reply",
    [
        "550 5.7.1 Account disabled",
        "550 User suspended",
        "550 5.1.1 Account blocked",
        "550 5.2.1 Mailbox disabled",
        "550 5.7.1 No such user",
        "550 <ann@example.com>: Recipient address rejected: Access denied",
        "550 Requested action not taken: mailbox unavailable",
    ],
)
def test_reply_that_may_concern_our_account_counts_only_from_the_mx_host(reply):
    assert decide_suppression(SENT, bounce(reply), NOW) is None
    assert decide_suppression(SENT, bounce(reply), NOW, is_from_mx=True) is not None


@pytest.mark.parametrize(
    "feedback",
    [
        bounce("550 5.1.1 <left@example.net>: user unknown"),
        bounce("550 5.1.1 <ann@example.com>: forwarded to left@example.com, user unknown"),
        bounce(content=b"X-Failed-Recipients: left@example.net\r\n\r\n"),
        bounce(content=b"Subject: x\r\nx-failed-recipients: ann@example.com,\r\n  left@example.net\r\n\r\n"),
        bounce(final_recipient="left@example.net"),
    ],
)
def test_bounce_that_names_another_address_does_not_blame_the_alias(feedback):
    assert (decide_suppression(SENT, feedback, NOW), feedback.category) == (None, "other")


@pytest.mark.parametrize(
    ("reporter", "suppresses"),
    [
        ("Ann@example.com", True),
        ("redacted@example.com", True),
        (f"{'0f' * 16}@example.com", True),
        ("redacted", True),
        ("member@example.com", False),
        ("redacted@example.net", False),
    ],
)
def test_complaint_by_a_member_does_not_suppress_the_alias(reporter, suppresses):
    feedback = classify_report(Report("arf", {"feedback-type": "abuse", "original-rcpt-to": [reporter]}), ANN)
    assert (decide_suppression(SENT, feedback, NOW) is not None) == suppresses


@pytest.mark.parametrize("change", [{"is_trusted": False}, {"is_local": True}, {"has_own_smarthost": True}])
@pytest.mark.parametrize("feedback", [bounce(), COMPLAINT])
def test_only_trusted_mail_to_external_recipients_over_our_routes_counts(change, feedback):
    assert decide_suppression(replace(SENT, **change), feedback, NOW, is_from_mx=True) is None


def test_rejected_dsn_suppresses_nobody():
    assert decide_suppression(replace(SENT, envelope=""), bounce(), NOW, is_from_mx=True) is None


@pytest.mark.parametrize(
    ("properties", "scope"),
    [
        ({"list": "News"}, {"tag": "list:News"}),
        ({"list": 17}, {"sender_domain": "example.org"}),
        ({}, {"sender_domain": "example.org"}),
    ],
)
def test_complaint_covers_the_list_or_sender_domain_even_in_a_record_of_0_3_0(properties, scope):
    record = {
        "message_id": "m.1", "copy_id": "c.1", "recipient": ANN, "address": ANN, "envelope": "Ada@Example.org",
        "attempt": 1, "tags": [], "properties": properties, "queues": {}, "dsn_queue": None, "notify": ["FAILURE"],
        "is_trusted": True,
    }  # fmt: skip
    mail = SentMail.from_json(orjson.dumps(record).decode())
    assert decide_suppression(mail, COMPLAINT, NOW) == Suppression(pattern=ANN, **scope)


@pytest.mark.parametrize(
    ("old_days", "new_days", "is_stored"), [(None, 30, False), (None, None, False), (90, 30, False), (1, None, True)]
)
def test_existing_entry_is_never_shortened(tmp_path, old_days, new_days, is_stored):
    old, new = (
        Suppression(pattern=ANN, reason=reason, expires_at=days and NOW + timedelta(days), created_at=NOW)
        for reason, days in (("old", old_days), ("new", new_days))
    )
    with open_database(f"sqlite://{tmp_path}/mtaq.db") as database:
        store = SuppressionStore(database)
        assert (store.put_unless_present(old, now=NOW), store.put_unless_present(new, now=NOW)) == (True, is_stored)
        assert list(store.all(NOW)) == [new if is_stored else old]


def test_sender_sees_the_operators_reason_but_nothing_of_another_message():
    automatic = Suppression(pattern=ANN, reason=format_feedback_reason("bounce", "c.1", "secret"))
    assert not any(text in describe_for_sender(automatic) for text in ("c.1", "secret"))
    assert describe_for_sender(replace(automatic, reason="asked to")) == "asked to"


def encode_words(data):
    return email.header.Header(data.decode(), "iso-8859-1").encode().encode()


def decode_words(data):
    return b"".join(text for text, _ in email.header.decode_header(data.decode()))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("encode", "decode"),
    [
        (base64.encodebytes, base64.decodebytes),
        (quopri.encodestring, quopri.decodestring),
        (encode_words, decode_words),
    ],
)
def test_unsubscribe_link_is_masked_at_any_position_in_encoded_text(encode, decode):
    for padding in range(76):
        token = Tokens(b"secret").create_link(UnsubscribeLink(ANN, "News", "m.1", f"c.{padding}"))
        original = f"{'-' * padding}https://example.org/{token}".encode()
        masked = decode(mask_token(encode(original), token))
        assert (len(masked), b"x" * 33 in masked, token[3:22].encode() in masked) == (len(original), True, False)
