"""The `Received` header."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.model.message import TlsInfo
from mtaq.protocols.mime.headers import iter_fields
from mtaq.protocols.mime.received import build_received_header

TLS = TlsInfo(version="TLSv1.3", cipher="TLS_AES_256_GCM_SHA384")
FACTS: dict[str, Any] = {
    "helo": "client.test",
    "remote_ip": "192.0.2.1",
    "hostname": "mx.test",
    "esmtp": True,
    "tls": None,
    "is_authenticated": False,
    "smtputf8": False,
    "transaction_id": "mx.abc",
    "recipient": "a@b.test",
    "now": datetime(2026, 11, 21, 9, 0, tzinfo=UTC),
}


def test_header_has_standard_clauses_and_is_folded() -> None:
    """See RFC 5321 §4.4."""
    assert build_received_header(**FACTS) == (
        b"Received: from client.test ([192.0.2.1])\r\n"
        b"\tby mx.test with ESMTP\r\n"
        b"\tid mx.abc\r\n"
        b"\tfor <a@b.test>;\r\n"
        b"\tSat, 21 Nov 2026 09:00:00 +0000\r\n"
    )


def test_header_includes_tls_version_and_cipher() -> None:
    """See RFC 8314 §4.3."""
    facts = FACTS | {"tls": TLS, "recipient": "", "remote_ip": "2001:db8::1"}
    assert build_received_header(**facts) == (
        b"Received: from client.test ([IPv6:2001:db8::1])\r\n"
        b"\tby mx.test with ESMTPS (TLSv1.3)\r\n"
        b"\tid mx.abc\r\n"
        b"\ttls TLS_AES_256_GCM_SHA384;\r\n"
        b"\tSat, 21 Nov 2026 09:00:00 +0000\r\n"
    )


def test_non_ascii_recipient_appears_only_with_smtputf8() -> None:
    facts = FACTS | {"recipient": "jörg@bücher.test"}
    assert b"for <" not in build_received_header(**facts)
    assert "for <jörg@bücher.test>".encode() in build_received_header(**facts | {"smtputf8": True})


@pytest.mark.parametrize(
    ("facts", "word"),
    [
        ((False, False, False, False), "SMTP"),
        ((False, True, False, False), "SMTP"),
        ((True, False, False, False), "ESMTP"),
        ((True, True, False, False), "ESMTPS"),
        ((True, False, True, False), "ESMTPA"),
        ((True, True, True, False), "ESMTPSA"),
        ((True, False, False, True), "UTF8SMTP"),
        ((True, True, True, True), "UTF8SMTPSA"),
    ],
)
def test_with_clause_uses_registered_protocol_name(facts: tuple[bool, bool, bool, bool], word: str) -> None:
    """See RFC 3848 and RFC 6531."""
    esmtp, tls, is_authenticated, smtputf8 = facts
    known = {"esmtp": esmtp, "tls": TLS if tls else None, "is_authenticated": is_authenticated, "smtputf8": smtputf8}
    assert build_received_header(**FACTS | known).split(b"\r\n")[1].split(b" ")[3] == word.encode()


hostile = st.text(st.sampled_from('a.()<>;\r\n\t \x00"\\:[]ü\u2028@'), max_size=40)


@given(hostile, hostile, hostile)
def test_client_input_cannot_alter_header_structure(helo: str, ip: str, recipient: str) -> None:
    facts = FACTS | {"helo": helo, "remote_ip": ip, "recipient": recipient}
    raw = build_received_header(**facts)
    [field] = iter_fields(raw + b"\r\nbody")
    assert field.value.count(b";") - recipient.count(";") <= 1
    assert field.value.startswith(b"from ")
    assert field.value.endswith(b"Sat, 21 Nov 2026 09:00:00 +0000")
    assert raw.count(b"\n") == raw.count(b"\r\n\t") + 1
    assert max(map(len, raw.split(b"\r\n"))) <= 998
