"""A PostgreSQL primary is failed over to its streaming standby while two hosts relay mail."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter

import psycopg
import pytest

from mtaq.client import connect
from tests.support.hosts import message
from tests.support.instance import Relay, Sink, wait_until
from tests.support.load import Load
from tests.support.postgresql import running_server
from tests.support.queues import unique_name
from tests.support.waiting import MAX_WAIT_S

pytestmark = pytest.mark.faults


async def wait_for(condition, what):
    await asyncio.to_thread(wait_until, condition, what)


async def test_database_failover_under_load_loses_no_mail_and_needs_no_restart(tmp_path, rabbitmq, postgresql):
    with contextlib.ExitStack() as stack:
        primary = stack.enter_context(running_server())
        address = primary.create_database()
        standby = stack.enter_context(running_server(primary=primary))
        sink = Sink(tmp_path, keep=False)
        stack.callback(sink.cleanup)
        sink.start()
        outbox = unique_name("outbox")

        def start_host(name):
            host = Relay(
                tmp_path, rabbitmq.address, name=name, server_id=name, smarthost=f"127.0.0.1:{sink.port}",
                rabbitmq_inbox=outbox, rabbitmq_outbox=outbox, rabbitmq_dead=f"{outbox}.dead",
                data_directory=tmp_path / name / "data", run_directory=tmp_path / name / "run",
                # The standby is listed first, so that every new connection has to skip it.
                database_address=address.replace("@127.0.0.1:", f"@127.0.0.1:{standby.port},127.0.0.1:"),
            )  # fmt: skip
            stack.callback(host.cleanup)
            host.start()
            return host

        def arrivals():
            return Counter(recipient for note in sink.notes() for recipient in note["forward-paths"])

        async def wait_for_deliveries():
            targets = {host: len(host.events("delivery.delivered")) + 10 for host in hosts}
            await wait_for(
                lambda: all(len(host.events("delivery.delivered")) >= count for host, count in targets.items()),
                "each host to deliver more mail",
            )

        hosts = [start_host("a"), start_host("b")]
        for host in hosts:
            host.wait_ready()
        loads = [Load(host.port, sessions=2, prefix=f"{host.name}-", pause_s=0.05) for host in hosts]
        try:
            await wait_for_deliveries()
            await asyncio.to_thread(primary.crash)
            async with connect(rabbitmq.address) as queues:
                await queues.publish(outbox, message("keyed@example.com", idempotency_key="k", message_id="k"))
            await wait_for(lambda: all(host.events("cluster.lost") for host in hosts), "the outage to be logged")
            await wait_for_deliveries()  # with only a read-only server
            assert not any(host.events("cluster.restored") for host in hosts)

            await asyncio.to_thread(standby.promote)
            await wait_for(lambda: arrivals()["keyed@example.com"], "the mail that needs the database")
            await wait_for_deliveries()
        finally:
            ledgers = await asyncio.wait_for(asyncio.gather(*(load.stop() for load in loads)), MAX_WAIT_S)

        accepted = Counter(["keyed@example.com", *(recipient for each in ledgers for recipient in each.accepted)])
        wait_until(lambda: not accepted - arrivals(), "all accepted mail")
        assert arrivals() == accepted
        with psycopg.connect(standby.address(address.rpartition("/")[2]), autocommit=True) as promoted:
            renewed = "SELECT FROM mtaq_processes WHERE expires_at > now() + interval '8 s'"
            wait_until(lambda: promoted.execute(renewed).rowcount == len(hosts), "both leases")
        for host in hosts:
            host.wait_ready()
            assert host.events("worker.died") == host.events("bug") == []
