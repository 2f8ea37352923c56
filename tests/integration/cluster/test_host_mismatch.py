"""Processes that share queues but not a rule database or message store are reported."""

from __future__ import annotations

import asyncio
import json
import uuid
from contextlib import ExitStack
from pathlib import Path

import pytest

from mtaq.admin.diagnostics.cluster import check_peers
from mtaq.admin.diagnostics.finding import ERROR, OK, Finding
from mtaq.config import load
from mtaq.rules.engine import read_database_id
from mtaq.rules.peers import Peer, _parse_announcement
from tests.support.instance import Relay, wait_until
from tests.support.postgresql import PostgresServer


async def diagnose(relay: Relay) -> list[Finding]:
    settings = load(path=str(relay.configuration), environ={}, overrides=())
    return [finding async for finding in check_peers(settings)]


@pytest.mark.parametrize("broker", ["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def test_processes_with_different_database_or_store_are_reported_in_log_and_doctor(
    broker: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    address = f"embedded://{tmp_path}/queue" if broker == "embedded" else request.getfixturevalue("rabbitmq").address
    names = {
        key: uuid.uuid4().hex for key in ("rabbitmq_inbox", "rabbitmq_outbox", "rabbitmq_dead", "cluster_exchange")
    }
    with ExitStack() as stack:

        def start(role: str, host: str) -> Relay:
            directory = tmp_path / host
            directory.mkdir()
            relay = Relay(
                directory, address, command=role, server_id=host, storage_address=f"dir://{directory}/store", **names
            )
            stack.callback(relay.cleanup)
            relay.start()
            relay.wait_ready()
            return relay

        first = start("run", "one")
        wait_until(lambda: [finding.severity for finding in asyncio.run(diagnose(first))] == [OK], "a clean report")
        assert not first.events("cluster.mismatch")

        second = start("deliver", "two")
        event = wait_until(lambda: second.events("cluster.mismatch"), "the warning")[0]
        assert (event["peer_node"], event["mismatch"]) == ("one", "database-address, storage-address")
        errors = wait_until(lambda: [one for one in asyncio.run(diagnose(first)) if one.severity is ERROR], "errors")
        assert ["deliver on two" in error.text for error in errors] == [True, True]


def test_config_mismatch_is_not_reported_between_hosts_with_separate_queues_or_unknown_database() -> None:
    """Relays with their own queues may share a broker, and an outage proves nothing."""
    own = Peer("one", "deliver", "inbox", "outbox", database="a", store="a")
    assert own.mismatched_keys(own._replace(store="b")) == ["storage-address"]
    assert own.mismatched_keys(own._replace(store="b", inbox="in2", outbox="out2")) == []
    assert own.mismatched_keys(own._replace(database="")) == []


def test_hosts_with_same_server_id_are_reported(tmp_path: Path, postgresql: PostgresServer) -> None:
    """The second host finds the first one's announcement when it starts."""
    database = postgresql.create_database()
    with ExitStack() as stack:
        relays = []
        for host in ("first", "second"):
            (tmp_path / host).mkdir()
            relay = Relay(tmp_path / host, f"embedded://{tmp_path}/queue", command="receive", database_address=database)
            stack.callback(relay.cleanup)
            relay.start()
            relay.wait_ready()
            relays.append(relay)
        wait_until(lambda: any(relay.events("cluster.duplicate_id") for relay in relays), "the warning")


def test_server_id_is_duplicate_only_for_another_instance_with_same_role() -> None:
    """The announcement of an older release has no instance ID."""
    own = Peer("one", "deliver", "inbox", "outbox", database="a", store="a", instance="1")
    other = own._replace(instance="2")
    assert own.has_same_name(other)
    old_fields = {name: value for name, value in own._asdict().items() if name != "instance"}
    old = _parse_announcement(b"peer " + json.dumps(old_fields).encode())
    assert old is not None
    harmless = [own, old, other._replace(node="two"), other._replace(role="receive")]
    assert not any(map(own.has_same_name, [*harmless, other._replace(inbox="in2", outbox="out2")]))


def test_postgresql_database_id_does_not_depend_on_connection_url(postgresql: PostgresServer) -> None:
    address, other = postgresql.create_database(), postgresql.create_database()
    assert read_database_id(address) == read_database_id(address.replace("postgresql:", "postgres:"))
    assert read_database_id(address) != read_database_id(other)
