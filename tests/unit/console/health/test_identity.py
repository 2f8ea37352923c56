"""The console's DNS checks of DKIM keys and source IPs."""

from __future__ import annotations

from typing import Any

import pytest

from mtaq.config import load
from mtaq.console.console import Console
from mtaq.model.times import utc_now
from mtaq.rules.types import RULE_TYPES
from mtaq.rules.types.dkim import DkimKey, build_txt_record, generate, parse_key_fields
from tests.support.dns_server import DnsServer
from tests.unit.receive.fakes import event_log

KEY = DkimKey(
    domain="example.com", selector="s1", signs=(), created_at=utc_now(), **parse_key_fields(generate("ed25519-sha256"))
)
RECORD = build_txt_record(KEY.pem)


@pytest.fixture
async def names() -> Any:
    """A local DNS server."""
    async with DnsServer({}) as server:
        yield server


def console_of(directory: Any, names: DnsServer, *more: str) -> Console:
    """Return a console that uses this DNS server."""
    options = (
        f"--data-directory={directory}",
        f"--run-directory={directory}",
        f"--rabbitmq-address=embedded://{directory}/q",
    )
    servers = (f"--dns-nameserver=127.0.0.1:{names.port}", "--dns-attempts=1", "--dns-interval=1")
    return Console(load(path=None, environ={}, overrides=[*options, *servers, *more]), event_log()[0])


@pytest.mark.parametrize(
    ("zone", "state"),
    [
        ({"TXT": [RECORD]}, "found"),
        ({"TXT": [build_txt_record(generate("ed25519-sha256"))]}, "differs"),
        ({"TXT": ["v=DKIM1; k=ed25519; p="]}, "differs"),
        ("NXDOMAIN", "missing"),
        ("SERVFAIL", "unknown"),
    ],
)
async def test_dkim_record_state_reflects_dns_answer(names: DnsServer, tmp_path: Any, zone: Any, state: str) -> None:
    """A failed lookup gives "unknown", never "missing"."""
    names.zones = {"s1._domainkey.example.com": zone}
    console = console_of(tmp_path, names)
    console.identity._state.rules = {"dkim_keys": [KEY]}
    await console.change_rules("dkim_keys", [KEY])
    [row] = (await console.identity.signing()).keys
    assert (row.state, row.looked_at) == ("unknown", None)  # no page waits for DNS
    await console.identity.refresh()
    [row] = (await console.identity.signing()).keys
    assert row.state == state
    query_count = len(names.queries)
    await console.identity.refresh()
    assert len(names.queries) == query_count


@pytest.mark.parametrize(
    ("pointer", "forward", "state"),
    [
        ("mail.example.com", "9.9.9.10", "right"),
        ("other.example.com", "9.9.9.10", "differs"),
        ("mail.example.com", "9.9.9.11", "wrong"),
        (None, "9.9.9.10", "wrong"),
    ],
)
async def test_source_ip_check_compares_ptr_forward_dns_and_ehlo_name(
    names: DnsServer, tmp_path: Any, pointer: str | None, forward: str, state: str
) -> None:
    names.zones = {"10.9.9.9.in-addr.arpa": {"PTR": [pointer]}, pointer: {"A": [forward]}} if pointer else {}
    console = console_of(tmp_path, names)
    source = RULE_TYPES["sources"].rule_class(ip="9.9.9.10", ehlo_name="mail.example.com", created_at=utc_now())  # type: ignore[call-arg]
    console.identity._state.rules = {"sources": [source]}
    await console.identity.refresh()
    [row] = console.identity.addresses().rows
    assert (row.ip, row.state) == ("9.9.9.10", state)
