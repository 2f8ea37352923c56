"""The supervisor, which starts the worker processes and restarts them when they exit.

It handles no mail itself. It owns everything that must outlive a worker: the listening sockets, the settings, the
broker topology and the ``/metrics`` data. Killing a worker loses only its open sessions.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import resource
import secrets
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from mtaq.broker.setup import create_broker, prepare_queues
from mtaq.cluster.database import is_clustered
from mtaq.cluster.history import HistorySharing
from mtaq.cluster.stats import StatsRelay, stats_exchange
from mtaq.config import ConfigErrors, Settings, changed_keys, check_merged, merge_live
from mtaq.model.errors import ConfigError, TopologyMismatch
from mtaq.model.times import utc_now
from mtaq.net.control import ControlChannel
from mtaq.net.control_socket import ControlSocket
from mtaq.net.frames import stream_stats
from mtaq.net.listeners import Listener
from mtaq.net.monitor import MonitorResponse, MonitorServer
from mtaq.net.run_directory import WorkerNumbers
from mtaq.runtime import exits
from mtaq.runtime.logs import open_log
from mtaq.runtime.queries import WorkerQueries
from mtaq.telemetry import metrics
from mtaq.telemetry.event_types import (
    CONFIG_LOADED,
    CONFIG_REFUSED,
    SERVICE_STARTED,
    SERVICE_STOPPING,
    WORKER_DIED,
    WORKER_STARTED,
)
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.tasks import BackgroundTasks
from mtaq.version import __version__

#: The restart delay doubles, up to the maximum, while a worker keeps exiting soon after it starts.
MIN_RESTART_DELAY_S = 0.2
MAX_RESTART_DELAY_S = 30.0
MIN_UPTIME_S = 10.0

#: File descriptors that a worker needs for the broker, logs and event loop.
SPARE_DESCRIPTORS = 100

#: Worker exit statuses that a restart cannot fix.
FATAL_STATUSES = (exits.CONFIG, exits.NO_PERMISSION)

#: The roles that handle mail. Other workers do not affect readiness.
MAIL_ROLES = ("receive", "deliver")

#: A worker is unhealthy if it has not reported for this long, or is not ready this long after its start.
SILENT_AFTER_S = 5.0
STARTUP_GRACE_S = 30.0


@dataclass
class Worker:
    """A worker process and its last reported status."""

    role: str
    number: int
    is_first: bool = False  # the first worker of each role runs the periodic tasks
    process: asyncio.subprocess.Process | None = None
    control: ControlChannel | None = None
    last_report: dict[str, Any] = field(default_factory=dict)
    restart_delay_s: float = MIN_RESTART_DELAY_S
    reported_at: float = 0.0  # monotonic, like the next field
    # 0 once the worker has been ready.
    starting_until: float = field(default_factory=lambda: time.monotonic() + STARTUP_GRACE_S)

    def state(self, now: float) -> str:
        """Return ``starting``, ``running``, ``silent`` or ``stopped``."""
        if self.process is not None and self.process.returncode is not None:
            return "stopped"
        if now < self.starting_until:
            return "starting"
        return "silent" if now - self.reported_at > SILENT_AFTER_S else "running"

    @property
    def ready(self) -> bool:
        """Whether the worker has recently reported that it can handle mail."""
        return bool(self.last_report.get("ready")) and time.monotonic() - self.reported_at <= SILENT_AFTER_S

    @property
    def handles_mail(self) -> bool:
        """Whether the worker receives or delivers mail."""
        return self.role in MAIL_ROLES


class Supervisor:
    """Runs the workers for a set of roles until it is stopped."""

    def __init__(
        self,
        settings: Settings,
        *,
        worker_numbers: Mapping[str, Sequence[int]],
        listeners: Sequence[Listener],
        events: EventLog,
        reload: Callable[[], Settings],
        prepare_queues: Callable[[Settings, EventLog], Awaitable[None]],
        metrics_directory: str,
        console: Sequence[Listener] = (),
        stats_relay: StatsRelay | None = None,
    ) -> None:
        """Prepare a worker for each role and number in *worker_numbers*, plus the console if it has listeners."""
        self._settings = settings
        self._listeners = {"receive": listeners, "console": console}
        self._events = events
        self._load_settings = reload
        self._prepare_queues = prepare_queues
        self._metrics_directory = metrics_directory
        self._stats_relay = stats_relay
        self._reload_count = 0
        self._previous_settings: Settings | None = None  # for rolling back the last reload
        self._worker_error = ""  # why a worker rejected the last reload
        self._secret = secrets.token_bytes(32)  # shared by all workers
        self._queues_ready = False
        self._stopping = asyncio.Event()
        self._force_stop = asyncio.Event()
        self.status = 0
        self.queries = WorkerQueries()
        self.workers = [
            Worker(role, number, is_first=number == numbers[0])
            for role, numbers in worker_numbers.items()
            for number in numbers
        ]
        if console:
            self.workers.append(Worker("console", 1))

    async def run(self) -> int:
        """Run until SIGTERM or SIGINT; return the exit status."""
        loop = asyncio.get_running_loop()
        for signum in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(signum, self._on_stop)
        loop.add_signal_handler(signal.SIGHUP, self._on_reload)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, exits.SIGNALS)  # deliver any signals that arrived during startup
        async with BackgroundTasks(self._events) as tasks:
            worker_tasks = [tasks.start(self._supervise_worker(worker)) for worker in self.workers]
            declare_task = tasks.start(self._declare_queues())
            await self._stopping.wait()
            declare_task.cancel()
            self._ask_workers_to_stop()
            tasks.start(self._kill_late_workers())
            await asyncio.gather(*worker_tasks)
        return self.status

    @property
    def ready(self) -> bool:
        """Whether all mail workers can handle mail."""
        return not self._stopping.is_set() and all(worker.ready for worker in self.workers if worker.handles_mail)

    def report(self) -> dict[str, Any]:
        """Return the response body of ``/ready``."""
        return {
            "ready": self.ready,
            "workers": [
                {
                    "role": worker.role,
                    "number": worker.number,
                    "ready": worker.ready,
                    "broker": worker.last_report.get("broker"),
                }
                for worker in self.workers
                if worker.handles_mail
            ],
        }

    def report_health(self) -> dict[str, Any]:
        """Return the workers' states and open incidents, for ``mtaq.diagnostics.health.processes``."""
        workers, now = [worker for worker in self.workers if worker.handles_mail], time.monotonic()
        incidents = [incident for worker in workers for incident in worker.last_report.get("incidents", ())]
        return {
            "workers": [
                [
                    worker_process.role,
                    worker_process.number,
                    worker_process.state(now),
                    worker_process.last_report.get("broker"),
                ]
                for worker_process in workers
            ],
            "incidents": [*self._events.incidents.snapshot(), *incidents],
        }

    def render_metrics(self) -> bytes:
        """Return the response body of ``/metrics``. Called from the monitor's threads."""
        from mtaq.diagnostics.health.metrics import collect_gauges  # slow to import, and only needed when scraped

        try:
            gauges = collect_gauges(self._settings)
        except Exception as error:  # the other metrics are still useful, and an alert rule reports the missing ones
            self._events.bug(error)
            gauges = []
        return metrics.render([self._metrics_directory], gauges)

    async def handle_request(self, request: dict[str, Any]) -> dict[str, Any]:
        """Answer a request on the control socket."""
        if request.get("command") == "status":
            return self.report()
        if request.get("command") == "settings":
            return {"settings": self._settings.to_raw()}
        if request.get("command") == "health":
            return self.report_health()
        if request.get("command") == "reload":
            return await self._reload_and_confirm()
        return await self.queries.query_all(request, self.workers)

    async def _reload_and_confirm(self) -> dict[str, Any]:
        outcome = self._on_reload()
        if "rejected" in outcome:
            return outcome
        # Workers handle messages in order, so one that answers this has applied or rejected the settings.
        unresponsive_workers = (await self.queries.query_all({"show": "connections"}, self.workers))["silent"]
        if self._worker_error:
            return {"rejected": self._worker_error}
        return (
            {"error": f"the reload is not yet confirmed by {', '.join(unresponsive_workers)}"}
            if unresponsive_workers
            else outcome
        )

    # Signals.

    def _on_stop(self) -> None:
        if self._stopping.is_set():
            self._force_stop.set()
        self._stopping.set()

    def _on_reload(self) -> dict[str, Any]:
        """Read the configuration and pass it to the workers; return the reply for ``mtaq reload``."""
        try:
            new_settings = self._load_settings()
        except ConfigErrors as errors:
            return self._reject_reload(str(errors))
        changes, merged_settings = changed_keys(self._settings, new_settings), merge_live(self._settings, new_settings)
        try:
            check_merged(merged_settings)
        except ConfigErrors as errors:
            return self._reject_reload(f"needs a restart: {errors}")
        self._previous_settings, self._worker_error = self._settings, ""
        self._apply_settings(merged_settings)
        self._events.write(CONFIG_LOADED, changed=", ".join(changes.live), needs_restart=", ".join(changes.restart))
        return {"needs_restart": changes.restart}

    def _reject_reload(self, error: str) -> dict[str, Any]:
        self._events.write(CONFIG_REFUSED, error=error)
        return {"rejected": error}

    def _apply_settings(self, settings: Settings) -> None:
        self._settings = settings
        self._reload_count += 1
        self._events.set_level(settings.log.log_level)
        for worker in self.workers:
            if worker.control is not None:
                worker.control.send(settings=settings.to_raw(), reload=self._reload_count)

    def _roll_back_reload(self, reload_number: int) -> None:
        """Restore the previous settings in all workers after one rejects a reload, unless a newer reload began."""
        if reload_number == self._reload_count and self._previous_settings is not None:
            previous_settings, self._previous_settings = self._previous_settings, None
            self._apply_settings(previous_settings)

    @staticmethod
    def _send_signal(worker: Worker, signum: int) -> None:
        if worker.process is not None and worker.process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                worker.process.send_signal(signum)

    def _ask_workers_to_stop(self) -> None:
        for listener in itertools.chain(*self._listeners.values()):
            listener.sock.close()  # refuse new connections instead of leaving them waiting
        self._events.write(SERVICE_STOPPING, role="run", pid=os.getpid())
        for worker in self.workers:
            self._send_signal(worker, signal.SIGTERM)

    async def _kill_late_workers(self) -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._force_stop.wait(), exits.STOP_TIMEOUT_S)
        for worker in self.workers:
            self._send_signal(worker, signal.SIGKILL)

    # Queue setup.

    async def _declare_queues(self) -> None:
        """Declare missing queues, waiting indefinitely for the broker. Workers accept mail only afterwards."""
        try:
            await self._prepare_queues(self._settings, self._events)
        except (TopologyMismatch, ConfigError) as error:
            print(f"mtaq: {error}", file=sys.stderr)
            self._stop_with_status(exits.CONFIG)
            return
        except Exception as error:  # exit rather than appear to wait forever
            self._events.bug(error)
            self._stop_with_status(exits.SOFTWARE)
            return
        self._queues_ready = True
        for worker in self.workers:
            if worker.control is not None:
                worker.control.send(queues="ready")

    def _stop_with_status(self, status: int) -> None:
        self.status = status
        self._stopping.set()

    # Workers.

    async def _supervise_worker(self, worker: Worker) -> None:
        loop = asyncio.get_running_loop()
        while not self._stopping.is_set():
            started_at = loop.time()
            try:
                process = await self._start_worker(worker)
            except OSError as error:  # memory or file descriptors may become available again
                if isinstance(error, PermissionError) and all(other.process is None for other in self.workers):
                    user = self._settings.process.user or os.getuid()
                    print(
                        f"mtaq: the user {user} may not run {sys.executable}: install Python and mtaq in a "
                        "world-readable location, not in a home directory",
                        file=sys.stderr,
                    )
                    self._stop_with_status(exits.NO_PERMISSION)
                    return
                worker.restart_delay_s = min(worker.restart_delay_s * 2, MAX_RESTART_DELAY_S)
                self._events.write(
                    WORKER_DIED, role=worker.role, error=exits.format_os_error(error), restart_s=worker.restart_delay_s
                )
                await self._sleep_unless_stopping(worker.restart_delay_s)
                continue
            reader_task = asyncio.create_task(self._read_messages(worker))
            if self._stopping.is_set():
                self._send_signal(worker, signal.SIGTERM)
            status = await process.wait()
            await reader_task
            worker.last_report = {}
            metrics.forget_process(self._metrics_directory, process.pid)
            if self._stopping.is_set():
                return
            # The worker printed the error; a restart would not help.
            if status in FATAL_STATUSES and worker.handles_mail:
                self._stop_with_status(status)
                return
            exited_early = loop.time() - started_at < MIN_UPTIME_S
            worker.restart_delay_s = (
                min(worker.restart_delay_s * 2, MAX_RESTART_DELAY_S) if exited_early else MIN_RESTART_DELAY_S
            )
            self._events.write(
                WORKER_DIED, role=worker.role, pid=process.pid, status=status, restart_s=worker.restart_delay_s
            )
            await self._sleep_unless_stopping(worker.restart_delay_s)

    async def _sleep_unless_stopping(self, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._stopping.wait(), seconds)

    async def _start_worker(self, worker: Worker) -> asyncio.subprocess.Process:
        parent_fd, child_fd = ControlChannel.pair()
        listeners = self._listeners.get(worker.role, ())
        inherited_fds = {listener.sock.fileno(): listener.implicit_tls for listener in listeners}
        try:
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "mtaq.runtime.worker", worker.role, str(child_fd),
                pass_fds=[child_fd, *inherited_fds], stdin=asyncio.subprocess.DEVNULL,
                process_group=0,  # keep Ctrl-C from workers, which may not handle signals yet
            )  # fmt: skip
        except OSError:
            os.close(parent_fd)
            raise
        finally:
            os.close(child_fd)
        control = await ControlChannel.open(parent_fd)
        control.send(
            settings=self._settings.to_raw(),
            listeners=list(inherited_fds.items()),
            number=worker.number,
            is_first=worker.is_first,
            secret=self._secret.hex(),
            relays_stats=self._stats_relay is not None,
            queues="ready" if self._queues_ready else "",
        )
        worker.process, worker.control = process, control
        worker.starting_until = time.monotonic() + STARTUP_GRACE_S
        self._events.write(WORKER_STARTED, role=worker.role, pid=process.pid)
        return process

    async def _read_messages(self, worker: Worker) -> None:
        assert worker.control is not None
        while (message := await worker.control.receive()) is not None:
            if "refused" in message:
                self._worker_error = message["error"]
                self._roll_back_reload(message["refused"])
            elif "answer" in message:
                self.queries.on_reply(worker, message)
            elif "frame" in message and self._stats_relay is not None:
                self._stats_relay.add(message["frame"])
            else:
                worker.last_report, worker.reported_at = message, time.monotonic()
                if worker.ready:
                    worker.starting_until = 0.0
        worker.control.close()
        worker.control = None
        self.queries.on_worker_exit(worker)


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
    run_directory = Path(settings.process.run_directory)
    registries = {role: WorkerNumbers(run_directory, role) for role in roles}
    history_sharing = HistorySharing(settings, events) if is_clustered(settings) else None
    stats_relay = start_stats_relay(settings)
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
    control_socket = ControlSocket(run_directory / f"{name}.sock", supervisor.handle_request)
    await control_socket.start()
    events.write(SERVICE_STARTED, role="+".join(roles), pid=os.getpid(), version=__version__)
    for warning in startup_warnings(settings, roles):
        events.write(CONFIG_LOADED, warnings=warning)
    relay = None if stats_relay is None else stats_relay.add
    tasks = BackgroundTasks(events)
    tasks.start(stream_stats(events, run_directory, name, relay=relay))
    if history_sharing is not None:
        history_sharing.start()
    status = None
    try:
        status = await supervisor.run()
        return status
    finally:
        await tasks.stop()
        if history_sharing is not None:
            await asyncio.to_thread(history_sharing.close)
        if stats_relay is not None:
            await stats_relay.close(is_clean=status == exits.OK)
        await control_socket.close()
        for registry in registries.values():
            registry.close()
        if monitor is not None:
            monitor.close()


def start_stats_relay(settings: Settings) -> StatsRelay | None:
    """Start sending statistics to the other hosts' consoles, if this instance is part of a cluster."""
    exchange = settings.state.cluster_exchange
    if not is_clustered(settings) or exchange is None or settings.queues.rabbitmq_address[0].startswith("embedded:"):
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

    return MonitorServer(
        address.host,
        address.port,
        {
            "/live": lambda: MonitorResponse(200, "text/plain; charset=utf-8", b"alive\n"),
            "/ready": ready,
            "/metrics": lambda: MonitorResponse(200, metrics.CONTENT_TYPE, supervisor.render_metrics()),
        },
    )
