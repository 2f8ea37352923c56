"""Delivery limits hold across processes. Four workers deliver to one server, which records arrival times."""

from __future__ import annotations

import asyncio
import os
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from mtaq.broker.setup import prepare_queues
from mtaq.client import connect
from mtaq.config.loading import load
from mtaq.rules.database import Database
from mtaq.rules.rule import Rule
from mtaq.rules.scopes import Scope
from mtaq.rules.types.dns_override import DnsOverride, OverrideHost
from mtaq.rules.types.pool import Pool, PoolMember
from mtaq.rules.types.source import Source
from mtaq.rules.types.throttle import Limits, Throttle
from mtaq.runtime.logs import open_log
from tests.support.delivery_worker import DeliveryProcess
from tests.support.fake_mx import FakeMx, Mail, Script
from tests.support.waiting import MAX_WAIT_S

NOW = datetime(2026, 1, 2, tzinfo=UTC)
PROCESSES = 4
LONG = bool(os.environ.get("LONG"))
#: The number of messages and domains in the test with unhealthy domains.
SIZES = (100_000, 200) if LONG else (600, 20)
UNHEALTHY = ("throttled.example", "busy.example", "dead.example")


class TimedList(list[Any]):
    """A list that records the time of each append."""

    def __init__(self) -> None:
        super().__init__()
        self.times: list[float] = []

    def append(self, item: Any) -> None:
        self.times.append(time.monotonic())
        super().append(item)


class TimedMx(FakeMx):
    """A remote server that records the arrival times of messages and connections."""

    def __init__(self, *scripts: Script, **options: Any) -> None:
        super().__init__(*scripts, **options)
        self.mail: TimedList = TimedList()
        self.dialogs: TimedList = TimedList()


@dataclass
class Instance:
    """Delivery workers that share one queue and one run directory."""

    directory: Path
    options: dict[str, object]
    processes: list[DeliveryProcess] = field(default_factory=list)

    @property
    def queue(self) -> str:
        return f"embedded://{self.directory / 'queue'}"

    @property
    def configuration(self) -> Path:
        return self.directory / "mtaq.conf"

    def prepare(self, number: int, rules: Sequence[Rule], sources: Iterable[Source] = ()) -> None:
        """Write the configuration and rules for *number* workers, and create the queues."""
        for name in ("data", "run"):
            (self.directory / name).mkdir()
        options = {
            "rabbitmq-address": self.queue, "rabbitmq-success": "success", "retry-interval": "1",
            "data-directory": self.directory / "data", "run-directory": self.directory / "run",
            "delivery-allow-private": "true", "smtp-threads": number, "log-level": "info", **self.options,
        }  # fmt: skip
        self.configuration.write_text("".join(f"{key}: {value}\n" for key, value in options.items()))
        database = Database(f"sqlite:///{self.directory / 'data' / 'mtaq.db'}")
        database.open()
        database.put(rules, now=NOW)
        for source in sources:
            database.put([source], now=NOW)
        database.close()
        settings = load(path=str(self.configuration), environ={}, overrides=())
        asyncio.run(prepare_queues(settings, open_log(settings, clock=lambda: NOW)))

    def start(self, number: int) -> None:
        """Start *number* workers."""
        self.processes = [DeliveryProcess(self.configuration, per_domain) for per_domain in range(number)]

    def print_logs(self) -> None:
        """Print the end of each log, to help diagnose a failure."""
        for process in self.processes:
            print(f"{process.log}, exit status {process.process.poll()}:\n{process.log.read_text()[-2000:]}")

    def stop(self) -> None:
        for process in self.processes:
            process.process.terminate()
        for process in self.processes:
            process.stop()

    async def publish(self, messages: Iterable[dict[str, Any]]) -> None:
        """Put messages into the outbox."""
        async with connect(self.queue) as queues:
            remaining = iter(messages)
            while batch := list(islice(remaining, 500)):
                await asyncio.gather(*(queues.publish("outbox", message) for message in batch))


@asynccontextmanager
async def delivering(
    directory: Path,
    mx: FakeMx,
    *rules: Rule,
    processes: int = PROCESSES,
    sources: Iterable[Source] = (),
    **options: Any,
) -> AsyncIterator[Instance]:
    """Run delivery workers that send all mail to *mx*."""
    sink = {"smtp-sink-address": mx.ip, "smtp-sink-port": mx.port}
    overrides = {name.replace("_", "-"): value for name, value in options.items()}
    instance = Instance(directory, sink | overrides)
    try:
        await asyncio.to_thread(instance.prepare, processes, rules, sources)
        await asyncio.to_thread(instance.start, processes)
        yield instance
    except BaseException:
        instance.print_logs()
        raise
    finally:
        await asyncio.to_thread(instance.stop)


def message(recipient: str, **properties: Any) -> dict[str, Any]:
    return {"envelope": "", "recipient": recipient, "mime": "Subject: x\r\n\r\nx\r\n", **properties}


def throttle(domain: str = "example.com", **limits: Any) -> Throttle:
    return Throttle(created_at=NOW, scope=Scope(domain=domain), limits=Limits(**limits))


def max_in_window(times: Sequence[float], seconds: float) -> int:
    """Return the largest number of *times* in any window of *seconds*."""
    return max((sum(first <= at < first + seconds for at in times) for first in times), default=0)


async def until(condition: Callable[[], bool], timeout_s: float = MAX_WAIT_S) -> None:
    async with asyncio.timeout(timeout_s):
        while not condition():
            await asyncio.sleep(0.1)


async def test_message_rate_limit_is_shared_by_four_workers(tmp_path: Path) -> None:
    """Messages are spaced evenly, so the limit also shows in windows shorter than a minute."""
    async with TimedMx() as mx, delivering(tmp_path, mx, throttle(messages_per_minute=240)) as instance:
        await instance.publish(message(f"user{n}@example.com") for n in range(60))
        await until(lambda: len(mx.mail) == 60)
        times = mx.mail.times
        assert max_in_window(times, 1) <= 4 + 1
        assert max_in_window(times, 5) <= 20 + 1
        assert max_in_window(times, 60) <= 240
        assert len({mail.commands[1] for mail in mx.mail}) == 60


async def test_byte_rate_limit_is_shared_by_four_workers(tmp_path: Path) -> None:
    sizes = [3000, 500, 9000, 100, 2500, 7000] * 3
    async with TimedMx() as mx, delivering(tmp_path, mx, throttle(bytes_per_minute=600_000)) as instance:
        await instance.publish(
            message(f"user{n}@example.com", mime="S: x\r\n\r\n" + "x" * size) for n, size in enumerate(sizes)
        )
        await until(lambda: len(mx.mail) == len(sizes))
        volumes = [(at, len(mail.content)) for at, mail in zip(mx.mail.times, mx.mail, strict=True)]
        for first, _ in volumes:
            inside = [size for at, size in volumes if first <= at < first + 2]
            assert sum(inside) <= 20_000 + 2 * max(sizes)


async def test_concurrent_connection_limit_is_shared_by_four_workers(tmp_path: Path) -> None:
    script = Script(byte_pause_s=0.002)
    # A small prefetch, so that every worker gets messages.
    async with TimedMx(script) as mx, delivering(tmp_path, mx, throttle(connections=4), rabbitmq_qos=20) as instance:
        await instance.publish(message(f"user{n}@example.com") for n in range(120))
        await until(lambda: len(mx.mail) == 120)
        assert mx.peak_connections == 4


async def test_connection_rate_limit_is_shared_by_four_workers(tmp_path: Path) -> None:
    async with (
        TimedMx() as mx,
        delivering(tmp_path, mx, throttle(connections_per_minute=120, messages_per_connection=5)) as instance,
    ):
        await instance.publish(message(f"user{n}@example.com") for n in range(100))
        await until(lambda: len(mx.mail) == 100)
        assert max_in_window(mx.dialogs.times, 1) <= 2 + 1
        assert max_in_window(mx.dialogs.times, 5) <= 10 + 1
        messages_per_connection = Counter(mail.connection for mail in mx.mail)
        assert max(messages_per_connection.values()) <= 5


async def test_every_mx_host_tried_counts_toward_connection_rate_limit(tmp_path: Path) -> None:
    script = Script(replies={"banner": b"421 4.3.2 too busy\r\n"})
    async with TimedMx(script) as one, TimedMx(script) as two:
        hosts = tuple(OverrideHost("127.0.0.1", mx.port) for mx in (one, two))
        rules = [
            DnsOverride(created_at=NOW, domain="example.com", hosts=hosts),
            throttle(connections_per_minute=120),
        ]
        async with delivering(tmp_path, one, *rules, smtp_sink_address="") as instance:
            await instance.publish(message(f"user{n}@example.com") for n in range(40))
            times = lambda: sorted(one.dialogs.times + two.dialogs.times)  # noqa: E731 - evaluated repeatedly
            await until(lambda: len(times()) >= 12)
            assert max_in_window(times(), 1) <= 2 + 1
            assert max_in_window(times(), 5) <= 10 + 1
            assert two.dialogs


@pytest.mark.long
async def test_message_rate_limit_holds_in_every_minute_across_worker_restart(tmp_path: Path) -> None:
    async with TimedMx() as mx, delivering(tmp_path, mx, throttle(messages_per_minute=300)) as instance:
        await instance.publish(message(f"user{n}@example.com") for n in range(850))
        await until(lambda: len(mx.mail) > 200)
        instance.processes[0].process.kill()
        instance.processes.append(DeliveryProcess(instance.configuration, 9))
        await until(lambda: len({mail.commands[1] for mail in mx.mail}) == 850, 280)
        assert max_in_window(mx.mail.times, 60) <= 300
        assert max_in_window(mx.mail.times, 60) >= 270


async def test_throttled_busy_and_dead_domains_do_not_block_healthy_ones(tmp_path: Path) -> None:
    """Each unhealthy domain has more messages at the front of the queue than a worker can prefetch."""
    async with TimedMx() as mx, TimedMx(Script(replies={"banner": b"421 4.3.2 too busy\r\n"})) as busy:
        rules = [
            throttle("throttled.example", messages_per_minute=60),
            override("busy.example", busy.port),
            override("dead.example", 1),
            *(override(f"healthy{n}.example", mx.port) for n in range(5)),
            override("throttled.example", mx.port),
        ]
        async with delivering(
            tmp_path, mx, *rules, processes=2, smtp_sink_address="", retry_interval=3600, rabbitmq_qos=100
        ) as instance:
            await instance.publish(message(f"user{n}@{domain}") for domain in UNHEALTHY for n in range(200))
            await instance.publish(message(f"user{n}@healthy{n % 5}.example") for n in range(200))
            healthy = lambda: sum("healthy" in mail.commands[1] for mail in mx.mail)  # noqa: E731 - evaluated repeatedly
            await until(lambda: healthy() == 200, 60)
            throttled = [at for at, mail in zip(mx.mail.times, mx.mail, strict=True) if "throttled" in mail.commands[1]]
            assert len(throttled) < 100
            assert max_in_window(throttled, 5) <= 6


@pytest.mark.real_startup
async def test_backlog_for_unhealthy_domains_uses_bounded_memory_while_other_mail_is_delivered(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """With ``--long``, healthy domains must also be less than 20% slower than when they are alone."""
    messages, domains = SIZES
    per_domain, healthy = messages // domains, [f"d{n}.example" for n in range(domains - len(UNHEALTHY))]
    mixed_s, peak_kb = await measure_delivery(tmp_path / "company", healthy, UNHEALTHY, per_domain)
    assert peak_kb < 512 * 1024
    if not LONG:
        return
    alone_s, _ = await measure_delivery(tmp_path / "alone", healthy, [], per_domain)
    with capsys.disabled():
        rate = per_domain * len(healthy) / alone_s
        print(f"\n{messages} messages, {domains} domains: {alone_s:.1f} s alone ({rate:.0f} a second), ", end="")
        print(f"{mixed_s:.1f} s with the rest, ratio {mixed_s / alone_s:.2f}; a process took {peak_kb // 1024} MB")
    assert mixed_s < 1.2 * alone_s


async def measure_delivery(
    directory: Path, healthy: Sequence[str], unhealthy: Sequence[str], per_domain: int
) -> tuple[float, int]:
    """Return the seconds until all mail to *healthy* has arrived, and the memory of the largest process in KB."""
    directory.mkdir()
    async with TimedMx() as mx, TimedMx(Script(replies={"banner": b"421 4.3.2 too busy\r\n"})) as busy:
        ports = {"busy.example": busy.port, "dead.example": 1}
        all_domains = [*healthy, *unhealthy]
        rules = [override(domain, ports.get(domain, mx.port)) for domain in all_domains]
        instance = Instance(directory, {"retry-interval": 600})
        await asyncio.to_thread(instance.prepare, 2, [*rules, throttle("throttled.example", messages_per_minute=60)])
        await instance.publish(message(f"user{n}@{domain}") for n in range(per_domain) for domain in all_domains)
        try:
            await asyncio.to_thread(instance.start, 2)
            await until(lambda: bool(mx.mail))
            begin = mx.mail.times[0]
            await until(lambda: unthrottled_count(mx) == per_domain * len(healthy), 1800)
            return time.monotonic() - begin, max(memory_kb(process.process.pid) for process in instance.processes)
        except BaseException:
            instance.print_logs()
            raise
        finally:
            await asyncio.to_thread(instance.stop)


def unthrottled_count(mx: FakeMx) -> int:
    """Return the number of messages delivered to unthrottled domains."""
    return sum("throttled" not in mail.commands[1] for mail in mx.mail)


def memory_kb(pid: int) -> int:
    """Return the peak resident memory of a process."""
    [line] = [line for line in Path(f"/proc/{pid}/status").read_text().splitlines() if line.startswith("VmHWM")]
    return int(line.split()[1])


def override(domain: str, port: int) -> DnsOverride:
    return DnsOverride(created_at=NOW, domain=domain, hosts=(OverrideHost("127.0.0.1", port),))


async def test_source_ip_comes_from_message_or_pool_or_default_and_determines_ehlo_name(tmp_path: Path) -> None:
    """``ips`` takes precedence over ``pool``, and pool members are chosen by weight."""
    pool = Pool(created_at=NOW, name="bulk", members=(PoolMember("127.0.0.4", 3), PoolMember("127.0.0.5", 1)))
    names = [Source(ip=f"127.0.0.{n}", ehlo_name=f"out{n}.test", created_at=NOW) for n in range(2, 10)]
    async with (
        TimedMx() as mx,
        delivering(tmp_path, mx, pool, processes=1, sources=names, smtp_default_ips="127.0.0.2;127.0.0.3") as instance,
    ):
        mapped = {"ips": ["127.0.0.9"], "connection": {"local-ip": "127.0.0.9"}}
        kinds: dict[str, dict[str, Any]] = {
            "default": {}, "ips": {"ips": ["127.0.0.6", "127.0.0.7"]}, "pool": {"pool": "bulk"},
            "both": {"ips": ["127.0.0.8"], "pool": "bulk"}, "mapped": mapped,
        }  # fmt: skip
        expected = [(kind, n) for kind in kinds for n in range(240 if kind == "pool" else 20)]
        await instance.publish(message(f"{kind}{n}@example.com", **kinds[kind]) for kind, n in expected)
        await until(lambda: len(mx.mail) == len(expected))
        assert source_ips(mx, "default") == {"127.0.0.2", "127.0.0.3"}
        assert source_ips(mx, "ips") == {"127.0.0.6", "127.0.0.7"}
        assert source_ips(mx, "both") == {"127.0.0.8"}
        assert source_ips(mx, "mapped") == {"127.0.0.9"}
        shares = Counter(mail.client_ip for mail in mail_for_case(mx, "pool"))
        assert set(shares) == {"127.0.0.4", "127.0.0.5"}
        assert 150 <= shares["127.0.0.4"] <= 210
        for mail in mx.mail:
            assert mx.dialogs[mail.connection][0] == f"EHLO out{mail.client_ip[-1]}.test"


def mail_for_case(mx: FakeMx, kind: str) -> list[Mail]:
    return [mail for mail in mx.mail if mail.commands[1].startswith(f"RCPT TO:<{kind}")]


def source_ips(mx: FakeMx, kind: str) -> set[str]:
    return {mail.client_ip for mail in mail_for_case(mx, kind)}


async def test_connection_limit_shared_by_all_sites_still_sends_mail_to_correct_server(tmp_path: Path) -> None:
    all_sites = Throttle(created_at=NOW, scope=Scope(), limits=Limits(connections=2), one_for_sites=True)
    async with TimedMx() as one, TimedMx() as two:
        rules = [all_sites, override("one.example", one.port), override("two.example", two.port)]
        async with delivering(tmp_path, one, *rules, processes=1, smtp_sink_address="") as instance:
            await instance.publish(message(f"user{n}@{site}.example") for n in range(20) for site in ("one", "two"))
            await until(lambda: len(one.mail) + len(two.mail) == 40)
        for mx, domain in ((one, "one.example"), (two, "two.example")):
            assert len(mx.mail) == 20
            assert all(mail.commands[1].endswith(f"@{domain}>") for mail in mx.mail)
