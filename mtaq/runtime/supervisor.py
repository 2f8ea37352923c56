"""The supervisor, which starts the worker processes and restarts them when they exit.

It handles no mail itself. It owns everything that must outlive a worker: the listening sockets, the settings, the
broker topology and the ``/metrics`` data. Killing a worker loses only its open sessions.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import secrets
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from mtaq.broker.stats_relay import StatsRelay
from mtaq.config import ConfigErrors, Settings, changed_keys, check_merged, merge_live
from mtaq.launcher import build_command
from mtaq.model.errors import ConfigError, TopologyMismatch
from mtaq.net.listeners import Listener
from mtaq.rules.blocking import start_in_thread
from mtaq.runtime import exits
from mtaq.runtime.ipc.control import ControlChannel
from mtaq.runtime.queries import WorkerQueries
from mtaq.runtime.tasks import BackgroundTasks, wait_for_event
from mtaq.runtime.worker_status import MAX_RESTART_DELAY_S, MIN_RESTART_DELAY_S, MIN_UPTIME_S, STARTUP_GRACE_S, Worker
from mtaq.telemetry import metrics
from mtaq.telemetry.event_types import (
    CONFIG_LOADED,
    CONFIG_REFUSED,
    SERVICE_STOPPING,
    WORKER_DIED,
    WORKER_STARTED,
)
from mtaq.telemetry.events import EventLog

#: Worker exit statuses that a restart cannot fix.
FATAL_STATUSES = (exits.CONFIG, exits.NO_PERMISSION)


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
        self._resources: asyncio.Future[dict[str, Any]] | None = None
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
    def settings(self) -> Settings:
        """The settings in force."""
        return self._settings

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
        """Return the workers' states and open incidents, for ``mtaq.admin.diagnostics.health.processes``."""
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

    async def report_resources(self) -> dict[str, Any]:
        """Return the state of this container's files. Requests share a thread, which a hung disk may block."""

        def read() -> dict[str, Any]:
            from mtaq.admin.diagnostics.health.resources import read_resources

            return read_resources(self._settings).to_json()

        if self._resources is None or self._resources.done():
            self._resources = start_in_thread(read)
        return await asyncio.shield(self._resources)

    def render_metrics(self) -> bytes:
        """Return the response body of ``/metrics``. Called from the monitor's threads."""
        from mtaq.admin.diagnostics.health.metrics import collect_gauges  # slow to import, and only needed when scraped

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
        if request.get("command") == "resources":
            return await self.report_resources()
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
        await wait_for_event(self._force_stop, exits.STOP_TIMEOUT_S)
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
                await wait_for_event(self._stopping, worker.restart_delay_s)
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
            await wait_for_event(self._stopping, worker.restart_delay_s)

    async def _start_worker(self, worker: Worker) -> asyncio.subprocess.Process:
        parent_fd, child_fd = ControlChannel.pair()
        listeners = self._listeners.get(worker.role, ())
        inherited_fds = {listener.sock.fileno(): listener.implicit_tls for listener in listeners}
        try:
            process = await asyncio.create_subprocess_exec(
                *build_command("mtaq.runtime.worker", worker.role, str(child_fd)),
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
