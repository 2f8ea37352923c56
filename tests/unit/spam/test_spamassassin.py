"""What spamd is told, and what its answers mean."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.mailauth.spam import MAX_RULES, SpamResult
from mtaq.spam.spamassassin import SpamAssassin, build_trace_headers, parse_response
from tests.unit.spam.fakes import ORIGIN

SPAM = b"SPAMD/1.1 0 EX_OK\r\nContent-length: 14\r\nSpam: True ; 1004.2 / 5.0\r\n\r\nGTUBE,NO_RELAYS"
HAM = b"SPAMD/1.1 0 EX_OK\r\nContent-length: 0\r\nSpam: False ; -0.0 / 5.0\r\n\r\n"


def test_spam() -> None:
    """Score, threshold and rules are read."""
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


def test_ham() -> None:
    """No rule is no rule, and less than nothing is nothing."""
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
def test_what_is_no_answer(answer: bytes) -> None:
    """Anything else is no judgement."""
    with pytest.raises(OSError, match="spamd"):
        parse_response(answer)


@given(st.binary(max_size=200))
def test_any_bytes(answer: bytes) -> None:
    """Any bytes give a judgement or `OSError`, also in place of the rules."""
    for octets in (answer, SPAM[:60] + answer, SPAM + answer):
        try:
            result = parse_response(octets)
        except OSError:
            continue
        assert all(rule.isascii() and rule.isprintable() and " " not in rule for rule in result.rules)


def test_rules_are_bounded() -> None:
    """Neither their number nor their length is the filter's to choose, and none says two things."""
    odd = "A" * 101, 'Q"Q', "semi;colon", "a b", "é"
    result = parse_response(SPAM + b"," + ",".join([*odd, *(f"R{n}" for n in range(1000))]).encode())
    assert len(result.rules) == MAX_RULES
    assert result.rules[2] == "R0"


def test_what_stands_in_front() -> None:
    """spamd sees the message as delivered: reverse-path, and a Received that names the client."""
    fields = build_trace_headers(ORIGIN)
    assert fields.startswith(b"Return-Path: <ada@example.org>\r\nReceived: from client.test")
    assert b"[198.51.100.7]" in fields
    assert b"relay.test" in fields
    assert b"with ESMTPA" in build_trace_headers(replace(ORIGIN, user="ada")).replace(b"\r\n", b"")
    assert build_trace_headers(replace(ORIGIN, client_ip=None, envelope=None)) == b"Return-Path: <>\r\n"


async def asked(*pieces: bytes) -> tuple[SpamResult, bytes]:
    """Ask a server that reads to the end and sends *pieces*; return the result, and what the server got."""
    heard = bytearray()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        heard.extend(await reader.read())
        for piece in pieces:
            writer.write(piece)
            await writer.drain()
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        result = await SpamAssassin("127.0.0.1", port).scan(b"Subject: x\r\n\r\n", ORIGIN, timeout_s=300)
    return result, bytes(heard)


@pytest.mark.parametrize("pieces", [(SPAM,), tuple(SPAM[at : at + 1] for at in range(len(SPAM)))])
async def test_the_conversation(pieces: tuple[bytes, ...]) -> None:
    """One request with its length, one answer, however it arrives."""
    result, heard = await asked(*pieces)
    assert result.result == "spam"
    head, _, message = heard.partition(b"\r\n\r\n")
    assert head == f"SYMBOLS SPAMC/1.5\r\nContent-length: {len(message)}".encode()
    assert message == build_trace_headers(ORIGIN) + b"Subject: x\r\n\r\n"


async def test_an_endless_answer() -> None:
    """Reading ends."""
    with pytest.raises(OSError, match="too long"):
        await asked(SPAM, b"x" * 65_536)
