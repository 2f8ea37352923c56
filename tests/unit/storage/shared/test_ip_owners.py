"""Matching IPs, and numbering the hosts' queues."""

from __future__ import annotations

import pytest

from mtaq.storage.postgresql.ip_owners import IpHolder, IpSet, choose_number


@pytest.mark.parametrize(
    ("ip", "entry"),
    [
        ("192.0.2.1", "192.0.2.1"),
        ("198.51.100.7", "198.51.100.0/24"),
        ("2001:db8::1", "2001:db8::1"),
        ("2001:db8::2", None),
        ("198.51.100.0/24", None),
        ("not an IP", None),
    ],
)
def test_ip_set_matches_exact_address_or_containing_network(ip: str, entry: str | None) -> None:
    assert IpSet(["192.0.2.1", "198.51.100.0/24", "2001:db8::1"]).find(ip) == entry


def holder(process_id: int, host_id: str, number: int, *, is_alive: bool = True) -> IpHolder:
    return IpHolder(process_id, host_id, number, IpSet(), "", is_alive)


def test_workers_share_host_number_and_new_host_reuses_dead_hosts_number() -> None:
    """Each host has a number, which identifies its queue for mail that needs one of its source IPs."""
    holders = [holder(1, "a", 1), holder(2, "b", 2, is_alive=False), holder(3, "c", 3)]
    assert choose_number(holders, 9, "c") == 3
    assert choose_number(holders, 9, "d") == 2


def test_worker_keeps_host_queue_number_while_its_own_liveness_lease_appears_expired() -> None:
    assert choose_number([holder(2, "b", 2, is_alive=False)], 2, "b") == 2


def test_exactly_one_host_is_renumbered_when_two_have_the_same_queue_number() -> None:
    holders = [holder(1, "a", 1), holder(2, "b", 1)]
    assert (choose_number(holders, 1, "a"), choose_number(holders, 2, "b")) == (1, 2)
