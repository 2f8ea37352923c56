"""``mtaq console``: run the web console, either standalone or as a supervised worker."""

from __future__ import annotations

import argparse
import asyncio
import signal
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from mtaq.cli.parser import Subparsers, add_plain_command
from mtaq.cli.run import CONSOLE_MISSING, become_user, create_directories
from mtaq.cli.settings import add_settings_arguments, load_or_exit
from mtaq.cli.terminal import print_error
from mtaq.config import Settings
from mtaq.model.errors import ConfigError
from mtaq.model.times import utc_now
from mtaq.runtime import exits
from mtaq.runtime.ipc.control import ControlChannel
from mtaq.runtime.logs import open_log
from mtaq.runtime.loop import run_in_loop
from mtaq.telemetry.events import EventLog

if TYPE_CHECKING:
    from mtaq.net.listeners import Listener

#: Used when `www-port` is not set.
DEFAULT_PORT = 8485


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``console`` command."""
    parser = add_plain_command(subparsers, "console", _run_console)
    add_settings_arguments(parser)


def _run_console(args: argparse.Namespace) -> int:
    settings = load_or_exit(args)
    if find_spec("fastapi") is None or find_spec("uvicorn") is None:
        return print_error("console", CONSOLE_MISSING, exits.UNAVAILABLE)
    from mtaq.net.listeners import bind

    console = settings.console
    try:
        listeners = (
            []
            if console.www_secure_port is None
            else bind([console.listen_ip], [console.www_secure_port], implicit_tls=True)
        )
        if not listeners or console.www_port is not None:
            listeners += bind([console.listen_ip], [console.www_port or DEFAULT_PORT])
        create_directories(settings)
        become_user(settings.process.user)
        print(f"{'https' if listeners[0].implicit_tls else 'http'}://{listeners[0]}/", flush=True)
        run_in_loop(_serve(settings, listeners))
    except ConfigError as error:
        return print_error("console", error, exits.CONFIG)
    except OSError as error:
        return print_error("console", exits.format_os_error(error), exits.status_for_os_error(error))
    return exits.OK


async def _serve(settings: Settings, listeners: list[Listener]) -> None:
    from mtaq.console.main import WebConsole

    stop_event = asyncio.Event()
    for signum in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signum, stop_event.set)
    await WebConsole(settings, open_log(settings, clock=utc_now)).run(listeners, stop_event)


async def run_console_worker(
    control_channel: ControlChannel,
    settings: Settings,
    startup: dict[str, Any],
    events: EventLog,
    stop_event: asyncio.Event,
) -> None:
    """Run the console as a worker until the supervisor stops it or exits."""
    from mtaq.console.main import WebConsole
    from mtaq.net.listeners import Listener
    from mtaq.runtime.tasks import BackgroundTasks

    async def discard_messages() -> None:
        while await control_channel.receive() is not None:
            pass

    listeners = [Listener.from_fd(fd, implicit_tls=implicit_tls) for fd, implicit_tls in startup["listeners"]]
    async with BackgroundTasks(events) as tasks:
        tasks.start(discard_messages())
        await WebConsole(settings, events).run(listeners, stop_event)
    control_channel.close()
