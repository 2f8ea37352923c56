"""Checks of sender and recipient domains."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest

from mtaq.config import ReceiveOptions, load
from mtaq.model.address import Address
from mtaq.model.errors import NoSuchDomain, ResolverTimeout
from mtaq.receive.domains import DomainCheck

pytestmark = pytest.mark.compiled

POSTMASTER = Address("Postmaster", "")
BARE = Address("ada", "")


def options_requiring(mode: str) -> ReceiveOptions:
    """Return port options with the same requirement for senders and recipients."""
    overrides = [f"--smtp-{role}-domain={mode}" for role in ("sender", "recipient")]
    return load(path="/dev/null", environ={}, overrides=overrides).receive(25)


class Dns:
    """Answers from a table and records its queries. Other domains do not exist."""

    def __init__(self, answers: dict[str, Exception | None] | None = None) -> None:
        self.answers = answers or {}
        self.asked: list[str] = []

    async def resolve_mx(self, domain: str) -> Sequence[object]:
        """Return or raise the configured answer."""
        self.asked.append(domain)
        answer = self.answers.get(domain, NoSuchDomain("none"))
        if answer is not None:
            raise answer
        return [object()]


class SilentDns:
    """Never answers."""

    async def resolve_mx(self, domain: str) -> Sequence[object]:
        """Wait for ever."""
        await asyncio.Event().wait()
        return []


async def refusals(path: Address, dns: Dns, mode: str) -> list[tuple[int, str | None]]:
    """Return the rejections of *path* as a sender and as a recipient."""
    check = DomainCheck(dns)
    options = options_requiring(mode)
    replies = [await check.check_sender(path, options), await check.check_recipient(path, options)]
    return [(reply.code, reply.status) for reply in replies if reply is not None]


@pytest.mark.parametrize("mode", ["any", "qualified", "resolvable"])
async def test_bare_postmaster_is_always_accepted(mode: str) -> None:
    """See RFC 5321 §4.1.1.3."""
    assert await refusals(POSTMASTER, Dns(), mode) == []


@pytest.mark.parametrize(("mode", "refused"), [("any", False), ("qualified", True), ("resolvable", True)])
async def test_address_without_domain_is_accepted_only_if_domain_check_is_set_to_any(mode: str, refused: bool) -> None:
    assert await refusals(BARE, Dns(), mode) == ([(550, "5.1.8"), (550, "5.1.2")] if refused else [])


async def test_domain_check_set_to_qualified_makes_no_dns_queries() -> None:
    dns = Dns()
    assert await refusals(Address("ada", "nowhere.test"), dns, "qualified") == []
    assert dns.asked == []


async def test_null_sender_is_exempt_from_domain_check() -> None:
    options = options_requiring("resolvable")
    assert await DomainCheck(Dns()).check_sender(None, options) is None


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (None, []),
        (NoSuchDomain("none"), [(550, "5.1.8"), (550, "5.1.2")]),
        (NoSuchDomain("null MX", null_mx=True), [(550, "5.1.8"), (550, "5.1.2")]),
        (ResolverTimeout("silent"), [(451, "4.4.3"), (451, "4.4.3")]),
    ],
)
async def test_resolvable_mode_rejects_unknown_domain_and_defers_on_timeout(
    answer: Exception | None, expected: list[tuple[int, str]]
) -> None:
    assert await refusals(Address("ada", "a.test"), Dns({"a.test": answer}), "resolvable") == expected


async def test_internationalized_domain_is_looked_up_as_a_labels() -> None:
    dns = Dns({"xn--bcher-kva.test": None})
    assert await refusals(Address("ada", "bücher.test"), dns, "resolvable") == []
    assert set(dns.asked) == {"xn--bcher-kva.test"}
    assert await refusals(Address("ada", "☃☃.test"), dns, "resolvable") == [(550, "5.1.8"), (550, "5.1.2")]


@pytest.mark.parametrize("domain", ["[192.0.2.1]", "[IPv6:2001:db8::1]"])
async def test_address_literal_is_accepted_without_dns(domain: str) -> None:
    dns = Dns()
    assert await refusals(Address("ada", domain), dns, "resolvable") == []
    assert dns.asked == []


async def test_unbracketed_ip_address_is_rejected_without_dns() -> None:
    dns = Dns()
    assert await refusals(Address("ada", "192.0.2.1"), dns, "resolvable") == [(550, "5.1.8"), (550, "5.1.2")]
    assert dns.asked == []


async def test_hanging_dns_lookup_times_out_with_451() -> None:
    options = options_requiring("resolvable")
    refusal = await DomainCheck(SilentDns(), timeout_s=0.01).check_sender(Address("ada", "a.test"), options)
    assert refusal is not None
    assert (refusal.code, refusal.status) == (451, "4.4.3")
