"""PROXY protocol headers from the specification and from other projects' tests."""

from __future__ import annotations

from typing import Any

import pytest

from mtaq.receive.proxy import HeaderParser, MalformedHeader, ProxyHeader
from tests.conformance.vectors import cases, departs

SUITE = "proxy/proxy"


def parse(data: bytes, block_bytes: int) -> ProxyHeader | None:
    """Feed *data* in blocks until the header is complete."""
    parser = HeaderParser()
    for start in range(0, len(data), block_bytes):
        parser.feed(data[start : start + block_bytes])
        if parser.header is not None:
            return parser.header
    return None


def accepted(case: dict[str, Any]) -> ProxyHeader:
    """Return the header that a valid case expects."""
    expect = case["expect"]
    if expect["src"] is None:
        return ProxyHeader(is_local=case["id"].startswith("v2-local"))
    return ProxyHeader(
        source=(expect["src"], expect["src_port"]),
        destination=(expect["dst"], expect["dst_port"]),
    )


@pytest.mark.parametrize("whole", [True, False])
@pytest.mark.parametrize("case", cases(SUITE), ids=lambda case: str(case["id"]))
def test_proxy_header_parsing_matches_test_vectors(case: dict[str, Any], whole: bool) -> None:
    data = bytes.fromhex(case["hex"])
    block_bytes = len(data) if whole else 1
    assert not departs(SUITE, case["id"])
    if not case["expect"]["ok"]:
        with pytest.raises(MalformedHeader):
            parse(data, block_bytes)
        return
    header = parse(data, block_bytes)
    assert header is not None
    actual, wanted = header, accepted(case)
    assert (actual.is_local, actual.source, actual.destination) == (wanted.is_local, wanted.source, wanted.destination)
    assert (actual.tls is not None) is (case["id"] == "v2-tcp4-tlvs")
