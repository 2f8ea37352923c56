"""Assemble the supervisor process from the settings: its log, control socket, ``metrics-port`` and statistics."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import resource
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from mtaq.broker.setup import create_broker, prepare_queues
from mtaq.broker.stats_relay import StatsRelay, stats_exchange
from mtaq.config import Settings
from mtaq.model.times import utc_now
from mtaq.net.listeners import Listener
from mtaq.net.monitor import MonitorResponse, MonitorServer
from mtaq.runtime import exits
from mtaq.runtime.health_thread import HealthThread
from mtaq.runtime.ipc.control_socket import ControlSocket
from mtaq.runtime.ipc.frames import stream_stats
from mtaq.runtime.ipc.run_directory import WorkerNumbers
from mtaq.runtime.logs import open_log
from mtaq.runtime.supervisor import Supervisor
from mtaq.runtime.tasks import BackgroundTasks
from mtaq.storage import catalogue
from mtaq.storage.first_start import read_first_start
from mtaq.storage.stores import open_stores
from mtaq.telemetry import metrics
from mtaq.telemetry.event_types import (
    CONFIG_LOADED,
    SERVICE_STARTED,
)
from mtaq.version import __version__

#: File descriptors that a worker needs for the broker, logs and event loop.
SPARE_DESCRIPTORS = 100


async def supervise(
    settings: Settings,
    *,
    name: str,
    roles: Sequence[str],
    listeners: Sequence[Listener],
    reload: Callable[[], Settings],
    metrics_directory: str,
    console: Sequence[Listener] = (),
) -> int:
    """
    Run the supervisor in the foreground and return its exit status. *name* is its registered name.

    Raises:
        OSError: A log or ``metrics-port`` cannot be opened.
    """
    events = open_log(settings, clock=utc_now)
    with contextlib.suppress(OSError):  # the check of the dead letters tries again, and reports it
        read_first_start(Path(settings.process.data_directory))  # records it before a worker accepts mail
    run_directory = Path(settings.process.run_directory)
    registries = {role: WorkerNumbers(run_directory, role) for role in roles}
    stores = open_stores(settings, events)
    history_exchange = stores.open_history_exchange(events)
    stats_relay = start_stats_relay(settings) if stores.is_cluster else None
    supervisor = Supervisor(
        settings,
        worker_numbers={role: registries[role].reserve(settings.process.smtp_threads) for role in roles},
        listeners=listeners,
        events=events,
        reload=reload,
        prepare_queues=prepare_queues,
        metrics_directory=metrics_directory,
        console=console,
        stats_relay=stats_relay,
    )
    monitor = open_monitor(settings, supervisor)
    control_socket = ControlSocket(
        run_directory / catalogue.CONTROL_SOCKET.name.format(supervisor=name), supervisor.handle_request
    )
    await control_socket.start()
    events.write(SERVICE_STARTED, role="+".join(roles), pid=os.getpid(), version=__version__)
    for warning in startup_warnings(settings, roles):
        events.write(CONFIG_LOADED, warnings=warning)
    relay = None if stats_relay is None else stats_relay.add
    tasks = BackgroundTasks(events)
    tasks.start(stream_stats(events, run_directory, name, relay=relay))
    history_exchange.start()
    health_thread = HealthThread(lambda: supervisor.settings, events)
    status = None
    try:
        status = await supervisor.run()
        return status
    finally:
        await asyncio.to_thread(health_thread.close)
        await tasks.stop()
        await asyncio.to_thread(history_exchange.close)
        if stats_relay is not None:
            await stats_relay.close(is_clean=status == exits.OK)
        await control_socket.close()
        for registry in registries.values():
            registry.close()
        if monitor is not None:
            monitor.close()


def start_stats_relay(settings: Settings) -> StatsRelay | None:
    """Start sending statistics to the other hosts' consoles, if the broker can reach any."""
    exchange = settings.state.cluster_exchange
    if exchange is None or settings.queues.rabbitmq_address[0].startswith("embedded:"):
        return None
    return StatsRelay(create_broker(settings, "supervisor"), stats_exchange(exchange))


def startup_warnings(settings: Settings, roles: Sequence[str]) -> Iterator[str]:
    """Yield warnings about the configuration, to be logged at startup."""
    if "receive" not in roles:
        return
    if settings.queues.rabbitmq_inbox is None:
        affected_mail = "received mail" if settings.queues.rabbitmq_local is None else "mail for non-local addresses"
        yield f"rabbitmq-inbox is empty: {affected_mail} is discarded"
    max_descriptors, max_connections = resource.getrlimit(resource.RLIMIT_NOFILE)[0], settings.listen.smtp_connections
    if max_descriptors != resource.RLIM_INFINITY and max_descriptors < max_connections + SPARE_DESCRIPTORS:
        yield f"smtp-connections is {max_connections}, but a process may open only {max_descriptors} files (ulimit -n)"


def open_monitor(settings: Settings, supervisor: Supervisor) -> MonitorServer | None:
    """Start the HTTP server on ``metrics-port``, if configured."""
    address = settings.process.metrics_port
    if address is None:
        return None

    def ready() -> MonitorResponse:
        report = supervisor.report()
        return MonitorResponse(200 if report["ready"] else 503, "application/json", json.dumps(report).encode() + b"\n")

    def status() -> MonitorResponse:
        from mtaq.admin.alerts.state import read_verdict

        verdict = read_verdict(settings)
        return MonitorResponse(200 if verdict == "ok" else 503, "text/plain; charset=utf-8", f"{verdict}\n".encode())

    return MonitorServer(
        address.host,
        address.port,
        {
            "/live": lambda: MonitorResponse(200, "text/plain; charset=utf-8", b"alive\n"),
            "/ready": ready,
            "/status": status,
            "/metrics": lambda: MonitorResponse(200, metrics.CONTENT_TYPE, supervisor.render_metrics()),
        },
    )
