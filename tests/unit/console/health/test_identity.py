"""How others see us: what the name servers say of keys and addresses, and what they do not."""

from __future__ import annotations

from typing import Any

import pytest

from mtaq.config import load
from mtaq.console.console import Console
from mtaq.model.times import utc_now
from mtaq.state.rules import RULE_TYPES
from mtaq.state.rules.dkim import DkimKey, build_txt_record, generate, parse_key_fields
from tests.support.dns_server import DnsServer
from tests.unit.receive.fakes import event_log

KEY = DkimKey(
    domain="example.com", selector="s1", signs=(), created_at=utc_now(), **parse_key_fields(generate("ed25519-sha256"))
)
RECORD = build_txt_record(KEY.pem)


@pytest.fixture
async def names() -> Any:
    """A name server of our own."""
    async with DnsServer({}) as server:
        yield server


def console_of(folder: Any, names: DnsServer, *more: str) -> Console:
    """Return a console that asks this name server."""
    options = (f"--data-directory={folder}", f"--run-directory={folder}", f"--rabbitmq-address=embedded://{folder}/q")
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
async def test_the_record_of_a_key_is_looked_up(names: DnsServer, tmp_path: Any, zone: Any, state: str) -> None:
    """What is not answered is not known, and never called missing."""
    names.zones = {"s1._domainkey.example.com": zone}
    console = console_of(tmp_path, names)
    console.identity._state.rules = {"dkim_keys": [KEY]}
    await console.change_rules("dkim_keys", [KEY])
    [row] = (await console.identity.signing()).keys
    assert (row.state, row.looked_at) == ("unknown", None)  # no page waits for DNS
    await console.identity.refresh()
    [row] = (await console.identity.signing()).keys
    assert row.state == state
    asked = len(names.queries)
    await console.identity.refresh()
    assert len(names.queries) == asked


@pytest.mark.parametrize(
    ("pointer", "forward", "state"),
    [
        ("mail.example.com", "9.9.9.10", "right"),
        ("other.example.com", "9.9.9.10", "differs"),
        ("mail.example.com", "9.9.9.11", "wrong"),
        (None, "9.9.9.10", "wrong"),
    ],
)
async def test_the_name_of_an_address_leads_back_and_is_said(
    names: DnsServer, tmp_path: Any, pointer: str | None, forward: str, state: str
) -> None:
    """It counts what receivers see: the name, its address, and EHLO."""
    names.zones = {"10.9.9.9.in-addr.arpa": {"PTR": [pointer]}, pointer: {"A": [forward]}} if pointer else {}
    console = console_of(tmp_path, names)
    source = RULE_TYPES["sources"].rule_class(ip="9.9.9.10", ehlo_name="mail.example.com", created_at=utc_now())  # type: ignore[call-arg]
    console.identity._state.rules = {"sources": [source]}
    await console.identity.refresh()
    [row] = console.identity.addresses().rows
    assert (row.ip, row.state) == ("9.9.9.10", state)
