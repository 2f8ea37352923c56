"""The entry point of a worker process. Only the supervisor starts it, with the arguments ``ROLE FD``.

The worker receives its settings over the control channel on FD and reports the broker's state there. It shuts down
gracefully on SIGTERM or when the supervisor exits.

Services are imported lazily because declaring metrics opens files, and ``main`` must be able to turn those errors into
a message and an exit status.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mtaq.cli import exits
from mtaq.cli.logs import keep_history, open_log
from mtaq.cli.loop import run_in_loop
from mtaq.config import Settings, merge_live
from mtaq.model.errors import BrokerError, ConfigError
from mtaq.model.parcel import BrokerState
from mtaq.net.control import Control
from mtaq.net.frames import hand_on
from mtaq.net.listeners import Listener
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.vocabulary import CONFIG_REFUSED

if TYPE_CHECKING:
    from mtaq.deliver.main import Delivery
    from mtaq.receive.main import Reception

WATCH_S = 0.25


def main() -> int:
    """Run until stopped and return the exit status."""
    role, fd = sys.argv[1], int(sys.argv[2])
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the supervisor handles these
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        run_in_loop(work(role, fd))
    except ConfigError as error:  # a restart cannot fix this, e.g. data from a newer version
        print(f"mtaq: {error}", file=sys.stderr)
        return exits.CONFIG
    except BrokerError as error:  # may be temporary, e.g. the journal's disk is full
        print(f"mtaq: {error}", file=sys.stderr)
        return exits.UNAVAILABLE
    except OSError as error:
        print(f"mtaq: {exits.explain(error)}", file=sys.stderr)
        return exits.of_os_error(error)
    return exits.OK


async def work(role: str, fd: int) -> None:
    """Run the service for *role*: ``receive``, ``deliver`` or ``console``."""
    from mtaq.model.times import utc_now

    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    control = await Control.open(fd)
    first = await control.receive()
    if first is None:
        return
    settings = Settings.from_raw(first["settings"])
    events = open_log(settings, clock=utc_now)
    if role == "console":
        from mtaq.cli.console import obey as obey_as_console

        await obey_as_console(control, settings, first, events, stop)
        return
    first.setdefault("is_first", first["number"] == 1)  # an older supervisor may still be running after an upgrade
    history = keep_history(events, settings, f"{role}-{first['number']}", clock=utc_now)
    gc.disable()  # the imports create many objects and no garbage
    part = build(role, settings, first, events)
    await part.start()
    collect_rarely()
    tasks = [
        asyncio.create_task(obey(control, part, settings, first, events, stop)),
        asyncio.create_task(watch(control, part, events)),
    ]
    for task in tasks:
        task.add_done_callback(lambda task: stop.set() if failed(task, events) else None)
    if first["is_first"]:
        tasks.append(asyncio.create_task(watch_peers(part, settings, events, role)))
    numbers = asyncio.create_task(
        hand_on(
            events, Path(settings.process.run_directory), f"{role} {first['number']}",
            lambda: {"broker": part.broker_state.value},
        )
    )  # fmt: skip
    await stop.wait()
    numbers.cancel()
    for task in tasks:
        task.cancel()
    control.send(ready=False, broker=part.broker_state.value)
    await part.stop()
    await asyncio.gather(*tasks, return_exceptions=True)
    history.close()
    control.close()


def collect_rarely() -> None:
    """Freeze the objects created at startup and raise the collection threshold from 700 to 10,000."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(10_000, 10, 10)
    gc.enable()


def build(role: str, settings: Settings, first: dict[str, Any], events: EventLog) -> Reception | Delivery:
    """Build the service for *role* from the supervisor's startup message."""
    if role == "deliver":
        from mtaq.deliver.main import Delivery

        return Delivery(settings, events, number=first["number"], is_first=first["is_first"])
    from mtaq.receive.main import Reception

    listeners = [Listener.from_fd(fd, implicit_tls=implicit_tls) for fd, implicit_tls in first["listeners"]]
    return Reception(settings, listeners, events, number=first["number"], secret=bytes.fromhex(first["secret"]))


async def obey(
    control: Control, part: Reception | Delivery, settings: Settings, first: dict[str, Any], events: EventLog,
    stop: asyncio.Event,
) -> None:  # fmt: skip
    """Handle messages from the supervisor until the control channel closes."""
    said: dict[str, Any] | None = first
    opening: asyncio.Task[None] | None = None
    try:
        while said is not None:
            if said.get("queues") == "ready" and opening is None:
                opening = asyncio.create_task(part.queues_ready())
                opening.add_done_callback(lambda task: stop.set() if failed(task, events) else None)
            if "ask" in said:
                control.send(answer=said["id"], rows=list(part.show(said["ask"])))
            if "settings" in said and said is not first:
                merged = merge_live(settings, Settings.from_raw(said["settings"]))
                try:
                    part.reload(merged)
                except ConfigError as error:  # a file that the settings name is unusable; nothing has changed
                    events.write(CONFIG_REFUSED, error=str(error))
                    control.send(refused=said["reload"], error=str(error))
                else:
                    settings = merged
                    events.set_level(settings.log.log_level)
            said = await control.receive()
        stop.set()
    finally:
        if opening is not None:
            opening.cancel()


def failed(task: asyncio.Task[None], events: EventLog) -> bool:
    """Log the exception of *task*, if any, and return whether it failed."""
    error = None if task.cancelled() else task.exception()
    if isinstance(error, OSError):  # e.g. another program has taken the port
        print(f"mtaq: {exits.explain(error)}", file=sys.stderr)
    elif error is not None:
        events.bug(error)
    return error is not None


async def watch(control: Control, part: Reception | Delivery, events: EventLog) -> None:
    """Report changes of the broker's state to the supervisor and the log."""
    from mtaq.broker.health import Outage

    last: BrokerState | None = None
    outage = Outage(events)
    while True:
        state = part.broker_state
        if state is not last:
            control.send(ready=state is BrokerState.UP, broker=state.value)
            if state is BrokerState.UP:
                outage.ended(part.broker)
            elif last is not None and part.broker.trouble:
                outage.began(part.broker, part.broker.trouble)
            elif last is BrokerState.UP and state is BrokerState.SILENT:
                outage.began(
                    part.broker, "no publisher confirms: the cluster may have lost its quorum, or the host may be hung"
                )
            last = state
        await asyncio.sleep(WATCH_S)


async def watch_peers(part: Reception | Delivery, settings: Settings, events: EventLog, role: str) -> None:
    """Once the service is up, look for processes that use another database or store."""
    from mtaq.state.peers import PeerWatch

    while part.broker_state is not BrokerState.UP:  # noqa: ASYNC110 - the state has no event to wait for
        await asyncio.sleep(WATCH_S)
    try:
        await PeerWatch(settings, part.broker, events, role).run()
    except Exception as error:  # a failure here must not affect mail
        events.bug(error)


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        sys.exit(main())
