"""The search query language."""

from __future__ import annotations

import contextlib
from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.telemetry.query import QueryError, Term, parse_query

pytestmark = pytest.mark.compiled

NOW = datetime(2026, 12, 15, 14, 6, tzinfo=UTC)
DEFERRED = {
    "at": NOW - timedelta(minutes=5),
    "event": "delivery.deferred",
    "message_id": "relay1.06eaih8a000020g30g2gc1o814.1",
    "reverse_path": "billing@shop.example",
    "forward_path": "Ann@example.com",
    "site": "*.mail.example.com",
    "mx_host": "mx1.mail.example.com",
    "remote_ip": "192.0.2.25",
    "reply_code": 451,
    "enhanced_code": "4.7.500",
    "reply_text": "Server busy",
    "subject": "Your invoice 2026-1187",
    "tags": "invoice,shop",
}
ACCEPTED = {
    "at": (NOW - timedelta(days=2)).isoformat(),
    "event": "message.accepted",
    "session_id": "5d0c",
    "message_id": "relay1.06eaih8a000020g30g2gc1o814",
    "reverse_path": "",
    "forward_path": "bob@example.net carol@example.org",
}


def matches(text, record=DEFERRED):
    return parse_query(text, now=NOW).matches(record)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "to:ann@example.com",
        "to:@example.com",
        "to:ann",
        "to:*@example.com",
        "from:shop.example",
        "site:mail.example",
        "tag:invoice",
        "event:deferred",
        "event:delivery.deferred",
        "event:delivery",
        "code:451",
        "code:4xx",
        "code:4",
        "code:4.7",
        "since:10m",
        "since:14:00",
        "since:2026-12-15",
        "id:relay1.06eaih8a000020g30g2gc1o814",
        "relay1.06eaih8a000020g30g2gc1o814.1",
        "ANN@example.com",
        "billing@shop.example",
        "192.0.2.25",
        '"invoice 2026"',
        "busy",
        "-to:bob",
        "to:bob to:ann",
        "event:deferred -site:google",
    ],
)
def test_each_type_of_search_term_matches_a_log_event(text):
    assert matches(text)


@pytest.mark.parametrize(
    "text",
    [
        "to:nn@example.com",
        "to:billing",
        "to:@ample.com",
        "from:<>",
        "tag:invoic",
        "event:failed",
        "code:5",
        "code:4.70",
        "since:1m",
        "since:14:05",
        "id:relay1.06eaih8a000020g30g2gc1o814.2",
        "192.0.2.2",
        "-busy",
        "-ann@example.com",
        "to:ann event:delivered",
    ],
)
def test_non_matching_or_negated_terms_exclude_event(text):
    assert not matches(text)


def test_transaction_is_found_by_any_recipient_or_id():
    for text in ("to:carol@example.org", "from:<>", "relay1.06eaih8a000020g30g2gc1o814.2", "id:5d0c", "since:3d"):
        assert matches(text, ACCEPTED), text
    assert not matches("since:1d", ACCEPTED)


@pytest.mark.parametrize(
    "text", ["since:yesterday", "since:25:00", "code:hello", "-since:2h", "code:999", "event:fail"]
)
def test_invalid_term_error_suggests_a_valid_one(text):
    with pytest.raises(QueryError, match="Try ") as caught:
        parse_query(f"to:ann {text}", now=NOW)
    assert str(caught.value).startswith(f"{text} ")


@pytest.mark.parametrize(
    "text",
    [
        "<ann@example.com>", "Ann Lee <ann@example.com>", '"Lee, Ann" <ann@example.com>;', "ann@example.com,",
        "mailto:ann@example.com", "to:<ann@example.com>",
    ],
)  # fmt: skip
def test_address_with_display_name_or_brackets_is_found(text):
    assert matches(text)
    assert not matches(text.replace("ann@", "bob@"))


@pytest.mark.parametrize("text", ["ann@xn--bcher-kva.example", "to:@XN--BCHER-KVA.example", "ann@BÜCHER.example"])
def test_internationalized_domain_is_found_by_u_label_or_a_label(text):
    assert matches(text, DEFERRED | {"forward_path": "ann@bücher.example"})


def test_query_round_trips_through_str():
    text = 'to:ann@example.com -tag:"two words" re: since:7d ann@example.com "192.0.2.1"'
    query = parse_query(text, now=NOW)
    assert query.terms[:2] == (Term("to", "ann@example.com"), Term("tag", "two words", negated=True))
    assert parse_query(str(query), now=NOW).terms == query.terms


@given(st.text())
def test_arbitrary_text_parses_or_raises_query_error(text):
    with contextlib.suppress(QueryError):
        parse_query(text, now=NOW).matches(DEFERRED)
