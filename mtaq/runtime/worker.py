"""The entry point of a worker process. Only the supervisor starts it, with the arguments ``ROLE FD``.

The worker receives its settings over the control channel on FD and reports its health there. It shuts down
gracefully on SIGTERM or when the supervisor exits, and kills itself if that takes too long.

Services are imported lazily because declaring metrics opens files, and ``main`` must be able to turn those errors into
a message and an exit status.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import select
import signal
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mtaq.config import Settings, merge_live
from mtaq.model.errors import BrokerError, ConfigError
from mtaq.model.queue_message import STALLED, WAITING_FOR_DATABASE, BrokerState
from mtaq.net.listeners import Listener
from mtaq.runtime import exits
from mtaq.runtime.ipc.control import ControlChannel
from mtaq.runtime.ipc.frames import stream_stats
from mtaq.runtime.logs import open_log, start_history
from mtaq.runtime.loop import run_in_loop
from mtaq.runtime.tasks import BackgroundTasks
from mtaq.telemetry.event_types import CLUSTER_LOST, CLUSTER_STATEMENT_FAILED, CONFIG_REFUSED, STATE_LOST
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.incidents import Incident

if TYPE_CHECKING:
    from mtaq.deliver.main import DeliveryWorker
    from mtaq.receive.main import ReceiveWorker

POLL_INTERVAL_S = 0.25
#: The supervisor considers a worker unresponsive after missing several reports.
REPORT_INTERVAL_S = 1.0
_DATABASE_EVENTS = (STATE_LOST.name, CLUSTER_LOST.name, CLUSTER_STATEMENT_FAILED.name)


def main() -> int:
    """Run until stopped and return the exit status."""
    role, fd = sys.argv[1], int(sys.argv[2])
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the supervisor handles these
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    threading.Thread(target=follow_supervisor, args=[os.dup(fd)], name="follow supervisor", daemon=True).start()
    try:
        run_in_loop(run_worker(role, fd))
    except ConfigError as error:  # a restart cannot fix this, e.g. data from a newer version
        print(f"mtaq: {error}", file=sys.stderr)
        return exits.CONFIG
    except BrokerError as error:  # may be temporary, e.g. the journal's disk is full
        print(f"mtaq: {error}", file=sys.stderr)
        return exits.UNAVAILABLE
    except OSError as error:
        print(f"mtaq: {exits.format_os_error(error)}", file=sys.stderr)
        return exits.status_for_os_error(error)
    return exits.OK


def follow_supervisor(fd: int) -> None:
    """Wait until the supervisor has exited, then stop this process as the supervisor would have.

    This runs in a thread, so that it also works during startup, and when the event loop or the shutdown hangs.
    """
    poller = select.poll()
    poller.register(fd, select.POLLRDHUP)
    poller.poll()
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(exits.STOP_TIMEOUT_S)
    os.kill(os.getpid(), signal.SIGKILL)


async def run_worker(role: str, fd: int) -> None:
    """Run the service for *role*: ``receive``, ``deliver`` or ``console``."""
    from mtaq.model.times import utc_now

    stop_event = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop_event.set)
    control_channel = await ControlChannel.open(fd)
    startup_message = await control_channel.receive()
    if startup_message is None:
        return
    settings = Settings.from_raw(startup_message["settings"])
    events = open_log(settings, clock=utc_now)
    if role == "console":
        from mtaq.cli.console import run_console_worker

        await run_console_worker(control_channel, settings, startup_message, events, stop_event)
        return
    # An older supervisor may still be running after an upgrade.
    startup_message.setdefault("is_first", startup_message["number"] == 1)
    history = start_history(events, settings, f"{role}-{startup_message['number']}", clock=utc_now)
    gc.disable()  # the imports create many objects and no garbage
    service = build_service(role, settings, startup_message, events)
    if role == "deliver" and settings.log.history_size:
        from mtaq.feedback.sealing import PropertySealer

        history.seal = PropertySealer(settings.database_address).seal
    await service.start()
    tune_garbage_collector(role)
    if role == "deliver":
        use_batch_scheduling()
    queues_declared = asyncio.Event()

    async def start_service() -> None:
        await queues_declared.wait()
        await service.queues_ready()

    # The tasks end before the service stops, so that an unfinished startup cannot open anything afterwards.
    async with BackgroundTasks(events) as tasks:
        for essential_task in (
            start_service,
            partial(
                handle_control_messages, control_channel, service, settings, startup_message, events, queues_declared
            ),
            partial(watch_broker, control_channel, service, events),
        ):
            tasks.start(stop_on_failure(essential_task, stop_event))
        if startup_message["is_first"]:
            tasks.start(watch_peers(service, settings, events, role))
        tasks.start(
            stream_stats(
                events, Path(settings.process.run_directory), f"{role} {startup_message['number']}",
                lambda: {"broker": build_report(service, events)["broker"]},
                (lambda line: control_channel.send(frame=line)) if startup_message.get("relays_stats") else None,
            )
        )  # fmt: skip
        await stop_event.wait()
        control_channel.send(ready=False, broker=service.broker_state.value)
    await service.stop()
    history.close()
    control_channel.close()


def tune_garbage_collector(role: str) -> None:
    """Exclude startup objects from garbage collection, and raise its threshold above the objects of mail in flight.

    Each collection would scan all of that mail. Delivery workers therefore collect rarely, and exceptions on the
    delivery path must not leave reference cycles.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(*((100_000, 1, 5) if role == "deliver" else (10_000, 10, 10)))
    gc.enable()


def use_batch_scheduling() -> None:
    """Stop this thread from preempting others whenever a reply arrives, so that a busy host handles replies in batches.

    Its share of the CPU does not change. A scheduling policy that the operator chose is kept.
    """
    with contextlib.suppress(OSError):  # a sandbox may forbid it
        if os.sched_getscheduler(0) == os.SCHED_OTHER:
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def build_service(
    role: str, settings: Settings, startup_message: dict[str, Any], events: EventLog
) -> ReceiveWorker | DeliveryWorker:
    """Build the service for *role* from the supervisor's startup message."""
    if role == "deliver":
        from mtaq.deliver.main import DeliveryWorker

        return DeliveryWorker(settings, events, number=startup_message["number"], is_first=startup_message["is_first"])
    from mtaq.receive.main import ReceiveWorker

    listeners = [Listener.from_fd(fd, implicit_tls=implicit_tls) for fd, implicit_tls in startup_message["listeners"]]
    return ReceiveWorker(
        settings, listeners, events, number=startup_message["number"], secret=bytes.fromhex(startup_message["secret"])
    )


async def handle_control_messages(
    control_channel: ControlChannel,
    service: ReceiveWorker | DeliveryWorker,
    settings: Settings,
    startup_message: dict[str, Any],
    events: EventLog,
    queues_declared: asyncio.Event,
) -> None:
    """Handle messages from the supervisor until the control channel closes."""
    message: dict[str, Any] | None = startup_message
    while message is not None:
        if message.get("queues") == "ready":
            queues_declared.set()
        if "ask" in message:
            control_channel.send(answer=message["id"], rows=list(service.show(message["ask"])))
        if "settings" in message and message is not startup_message:
            merged_settings = merge_live(settings, Settings.from_raw(message["settings"]))
            try:
                service.reload(merged_settings)
            except ConfigError as error:  # a file that the settings name is unusable; nothing has changed
                events.write(CONFIG_REFUSED, error=str(error))
                control_channel.send(refused=message["reload"], error=str(error))
            else:
                settings = merged_settings
                events.set_level(settings.log.log_level)
        message = await control_channel.receive()


async def stop_on_failure(function: Callable[[], Awaitable[None]], stop_event: asyncio.Event) -> None:
    """Run a task that the worker cannot do without. If it fails, the worker stops and the supervisor replaces it."""
    try:
        await function()
    except Exception as error:  # top-level handler
        stop_event.set()
        if not isinstance(error, OSError):
            raise
        print(f"mtaq: {exits.format_os_error(error)}", file=sys.stderr)  # e.g. another program has taken the port


async def watch_broker(
    control_channel: ControlChannel, service: ReceiveWorker | DeliveryWorker, events: EventLog
) -> None:
    """Report the broker's state and any open incidents to the supervisor, and log broker state changes."""
    from mtaq.broker.health import OutageLog

    last_state: BrokerState | None = None
    outage_log = OutageLog(events)
    while True:
        state = service.broker_state
        if state is not last_state:
            if state is BrokerState.UP:
                outage_log.record_up(service.broker)
            elif last_state is not None and service.broker.failure_reason:
                outage_log.record_down(service.broker, service.broker.failure_reason)
            elif last_state is BrokerState.UP and state is BrokerState.SILENT:
                outage_log.record_down(
                    service.broker,
                    "no publisher confirms: the cluster may have lost its quorum, or the host may be hung",
                )
            last_state = state
        report = build_report(service, events)
        control_channel.send(**report)
        interval_s = REPORT_INTERVAL_S if report["ready"] else POLL_INTERVAL_S
        await asyncio.sleep(interval_s - time.time() % interval_s)  # in step with the statistics, to save a wakeup


def build_report(service: ReceiveWorker | DeliveryWorker, events: EventLog) -> dict[str, Any]:
    """Return the worker's status for the supervisor. ``broker`` is ``up`` only if the worker can handle mail."""
    state, incidents = service.broker_state, events.incidents.snapshot()
    status: str = state.value
    # A service's state is down until the service has started, even if its broker is connected.
    is_starting = state is BrokerState.DOWN and service.broker.state is not BrokerState.DOWN
    if is_starting and any(incident.event in _DATABASE_EVENTS for incident in incidents):
        status = WAITING_FOR_DATABASE
    elif state is BrokerState.UP and (obstacle := service.describe_obstacle()):
        status = STALLED
        incidents.append(Incident(STALLED, "", time.time(), time.time(), {"reason": obstacle}))
    return {"ready": status == BrokerState.UP.value, "broker": status, "incidents": incidents}


async def watch_peers(service: ReceiveWorker | DeliveryWorker, settings: Settings, events: EventLog, role: str) -> None:
    """Once the service is up, look for processes that use a different database or store, or our ``server-id``."""
    from mtaq.rules.peers import PeerWatch
    from mtaq.storage.postgresql.lease import read_instance_id
    from mtaq.storage.stores import open_stores

    while service.broker_state is not BrokerState.UP:  # noqa: ASYNC110 - the state has no event to wait for
        await asyncio.sleep(POLL_INTERVAL_S)
    instance = read_instance_id(Path(settings.process.run_directory)) if open_stores(settings).is_cluster else ""
    await PeerWatch(settings, service.broker, events, role, instance).run()


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        sys.exit(main())
