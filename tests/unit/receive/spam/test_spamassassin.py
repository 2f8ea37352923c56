"""spamd requests and responses."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mailauth.spam import MAX_RULES, SpamResult
from mtaq.receive.spam.spamassassin import SpamAssassin, build_trace_headers, parse_response
from tests.unit.receive.spam.fakes import ORIGIN

SPAM = b"SPAMD/1.1 0 EX_OK\r\nContent-length: 14\r\nSpam: True ; 1004.2 / 5.0\r\n\r\nGTUBE,NO_RELAYS"
HAM = b"SPAMD/1.1 0 EX_OK\r\nContent-length: 0\r\nSpam: False ; -0.0 / 5.0\r\n\r\n"


def test_spam_response_yields_score_threshold_and_rules() -> None:
    assert parse_response(SPAM) == SpamResult("spam", "spamassassin", 1004.2, 5.0, ("GTUBE", "NO_RELAYS"))
    assert parse_response(SPAM).to_json() == [
        {
            "spam": "spam",
            "score": 1004.2,
            "threshold": 5.0,
            "rules": ["GTUBE", "NO_RELAYS"],
            "engine": "spamassassin",
        }
    ]


def test_ham_response_has_no_rules_and_no_negative_zero() -> None:
    result = parse_response(HAM)
    assert result == SpamResult("ham", "spamassassin", 0.0, 5.0, ())
    assert str(result.score) == "0.0"


@pytest.mark.parametrize(
    "answer",
    [
        b"",
        b"HTTP/1.1 200 OK\r\n\r\n",
        b"SPAMD/1.0 76 Bad header line\r\n",
        b"SPAMD/1.1 0 EX_OK\r\n\r\nGTUBE",
        b"SPAMD/1.1 0 EX_OK\r\nSpam: True ; nan / 5.0\r\n\r\n",
        b"SPAMD/1.1 0 EX_OK\r\nSpam: True ; 1e999 / 5.0\r\n\r\n",
        b"SPAMD/1.1 0 EX_OK\r\nSpam: Maybe ; 1 / 5.0\r\n\r\n",
    ],
)
def test_invalid_response_raises_os_error(answer: bytes) -> None:
    with pytest.raises(OSError, match="spamd"):
        parse_response(answer)


@given(st.binary(max_size=200))
def test_arbitrary_bytes_parse_or_raise_os_error(answer: bytes) -> None:
    for raw in (answer, SPAM[:60] + answer, SPAM + answer):
        try:
            result = parse_response(raw)
        except OSError:
            continue
        assert all(rule.isascii() and rule.isprintable() and " " not in rule for rule in result.rules)


def test_rule_names_are_validated_and_capped() -> None:
    odd = "A" * 101, 'Q"Q', "semi;colon", "a b", "é"
    result = parse_response(SPAM + b"," + ",".join([*odd, *(f"R{n}" for n in range(1000))]).encode())
    assert len(result.rules) == MAX_RULES
    assert result.rules[2] == "R0"


def test_return_path_and_received_are_prepended_for_spamd() -> None:
    fields = build_trace_headers(ORIGIN)
    assert fields.startswith(b"Return-Path: <ada@example.org>\r\nReceived: from client.test")
    assert b"[198.51.100.7]" in fields
    assert b"relay.test" in fields
    assert b"with ESMTPA" in build_trace_headers(replace(ORIGIN, user="ada")).replace(b"\r\n", b"")
    assert build_trace_headers(replace(ORIGIN, client_ip=None, envelope=None)) == b"Return-Path: <>\r\n"


async def scan_with_server(*pieces: bytes) -> tuple[SpamResult, bytes]:
    """Scan with a server that replies with *pieces*, and return the result and the request that it got."""
    request_bytes = bytearray()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request_bytes.extend(await reader.read())
        for piece in pieces:
            writer.write(piece)
            await writer.drain()
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        result = await SpamAssassin("127.0.0.1", port).scan(b"Subject: x\r\n\r\n", ORIGIN, timeout_s=300)
    return result, bytes(request_bytes)


@pytest.mark.parametrize("pieces", [(SPAM,), tuple(SPAM[at : at + 1] for at in range(len(SPAM)))])
async def test_request_has_content_length_and_split_response_is_read(pieces: tuple[bytes, ...]) -> None:
    result, request_bytes = await scan_with_server(*pieces)
    assert result.result == "spam"
    head, _, message = request_bytes.partition(b"\r\n\r\n")
    assert head == f"SYMBOLS SPAMC/1.5\r\nContent-length: {len(message)}".encode()
    assert message == build_trace_headers(ORIGIN) + b"Subject: x\r\n\r\n"


async def test_oversized_response_is_rejected() -> None:
    with pytest.raises(OSError, match="too long"):
        await scan_with_server(SPAM, b"x" * 65_536)
