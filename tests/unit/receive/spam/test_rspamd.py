"""Rspamd requests and responses."""

from __future__ import annotations

import contextlib
import json
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mailauth.spam import SpamResult
from mtaq.receive.spam.rspamd import build_request_headers, parse_response
from tests.unit.receive.spam.fakes import ORIGIN

#: Recorded from Rspamd 3.4, shortened.
RESPONSE: dict[str, Any] = {
    "is_skipped": False,
    "score": 6.5,
    "required_score": 15.0,
    "action": "add header",
    "symbols": {"WORD": {"name": "WORD", "score": 6.5, "metric_score": 6.5, "options": ["a"]}},
    "messages": {},
    "message-id": "undef",
    "time_real": 0.054358,
}


def answer(**changes: Any) -> SpamResult:
    return parse_response(json.dumps(RESPONSE | changes).encode())


def test_rspamd_add_header_action_is_ham() -> None:
    assert answer() == SpamResult("ham", "rspamd", 6.5, 15.0, ("WORD",), "add header")
    assert answer().to_json() == [
        {
            "spam": "ham",
            "score": 6.5,
            "threshold": 15.0,
            "rules": ["WORD"],
            "engine": "rspamd",
            "action": "add header",
        }
    ]


def test_only_reject_action_is_spam_regardless_of_score() -> None:
    assert answer(action="reject", score=1).result == "spam"
    assert answer(action="reject", is_skipped=True).result == "spam"
    assert answer(action="no action", score=99).result == "ham"


def test_scan_skipped_by_rspamd_has_result_none() -> None:
    result = answer(is_skipped=True, action="no action")
    assert (result.result, result.score, result.reason) == ("none", None, "skipped by Rspamd's settings")


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"[]",
        b"null",
        b"[" * 200_000,
        b"\xff",
        *(
            json.dumps(RESPONSE | change).encode()
            for change in (
                {"action": 1},
                {"action": "x" * 41},
                {"action": "a\r\nb"},
                {"action": None},
                {"score": "many"},
                {"score": None},
                {"score": 10**400},
                {"required_score": float("nan")},
                {"symbols": [1]},
            )
        ),
    ],
)
def test_invalid_response_raises_os_error(body: bytes) -> None:
    with pytest.raises(OSError, match="invalid response"):
        parse_response(body)


@pytest.mark.slow
@given(st.recursive(st.none() | st.booleans() | st.floats() | st.text(), lambda item: st.lists(item)), st.data())
def test_arbitrary_field_values_parse_or_raise_os_error(value: Any, data: st.DataObject) -> None:
    key = data.draw(st.sampled_from(sorted(RESPONSE)))
    with contextlib.suppress(OSError):
        answer(**{key: value})


def test_request_headers_carry_envelope_and_omit_unsafe_values() -> None:
    assert build_request_headers(ORIGIN) == {
        "IP": "198.51.100.7",
        "Helo": "client.test",
        "From": "<ada@example.org>",
        "Rcpt": "<grace@example.com>, <joan@example.com>",
        "Queue-Id": "srv.id",
        "MTA-Name": "relay.test",
    }
    odd = replace(ORIGIN, client_ip=None, envelope=None, helo="a\r\nUser: root", user="ö\n")
    assert build_request_headers(odd).keys() == {"From", "Rcpt", "Queue-Id", "MTA-Name"}
    assert build_request_headers(replace(ORIGIN, helo="a\r\nb", user="é"))["User"] == "Ã©"  # its UTF-8 bytes


def test_recipient_header_is_truncated() -> None:
    many = replace(ORIGIN, recipients=("r@example.com",) * 10_000)
    assert 10_000 < len(build_request_headers(many)["Rcpt"]) <= 16 * 1024
