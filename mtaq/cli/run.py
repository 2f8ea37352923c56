"""``mtaq run``, ``receive`` and ``deliver``: run an instance in the foreground."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import pwd
import resource
import shutil
import signal
import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from mtaq.admin.diagnostics.directories import find_directory_problems
from mtaq.cli.parser import Subparsers, add_plain_command
from mtaq.cli.settings import add_settings_arguments, load_or_exit, load_settings
from mtaq.config import Settings, split_cpus_between_roles
from mtaq.model.errors import ConfigError
from mtaq.model.extras import describe_missing_extra
from mtaq.runtime import exits
from mtaq.runtime.ipc.run_directory import register_supervisor
from mtaq.storage import catalogue
from mtaq.storage.content.directory import prepare_directory

if TYPE_CHECKING:
    from mtaq.net.listeners import Listener

CONSOLE_MISSING = describe_missing_extra("console")

#: The worker roles that each command starts.
ROLES = {"run": ("receive", "deliver"), "receive": ("receive",), "deliver": ("deliver",)}


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the commands that run and control an instance."""
    for command in ROLES:
        parser = add_plain_command(subparsers, command, partial(_serve, command=command))
        add_settings_arguments(parser)


def _serve(args: argparse.Namespace, command: str) -> int:
    def read_settings(load: Callable[[argparse.Namespace], Settings]) -> Settings:
        return split_cpus_between_roles(load(args)) if len(ROLES[command]) > 1 else load(args)

    settings = read_settings(load_or_exit)
    # Imported late because it is slow, and many commands import this module.
    from mtaq.net.listeners import bind

    roles = ROLES[command]
    # Block signals until the supervisor can handle them; an exception during an import could crash the process.
    signal.pthread_sigmask(signal.SIG_BLOCK, exits.SIGNALS)
    try:
        raise_descriptor_limit()
        listeners: list[Listener] = []
        if "receive" in roles:
            for ports, implicit_tls in ((settings.listen.smtp_port, False), (settings.listen.smtp_secure_port, True)):
                for port in ports:
                    if (options := settings.receive(port)).smtp_enabled:
                        listeners += bind(options.smtp_ip, [port], implicit_tls=implicit_tls)
            if (address := settings.feedback.unsubscribe_port) is not None:
                listeners += bind([address.host], [address.port])
        console = open_console_listeners(settings) if command == "run" else []
        create_directories(settings)
        become_user(settings.process.user)
        if problems := find_directory_problems(settings):
            print(*(f"mtaq: {problem}" for problem in problems), sep="\n", file=sys.stderr)
            return exits.NO_PERMISSION
        check_certificates(settings)
        with register_supervisor(Path(settings.process.run_directory), command) as supervisor_name:
            return _supervise(
                settings, partial(read_settings, load_settings), supervisor_name, roles, listeners, console
            )
    except ConfigError as error:
        print(error, file=sys.stderr)
        return exits.CONFIG
    except OSError as error:
        print(f"mtaq: {exits.format_os_error(error)}", file=sys.stderr)
        return exits.status_for_os_error(error)


def open_console_listeners(settings: Settings) -> list[Listener]:
    """Open the web console's ports. On failure, print a warning and continue without the console."""
    from mtaq.net.listeners import listen

    console = settings.console
    ports = [(console.www_port, False), (console.www_secure_port, True)]
    configured_ports = [(port, is_secure) for port, is_secure in ports if port is not None]
    if configured_ports and (find_spec("fastapi") is None or find_spec("uvicorn") is None):
        print(f"warning: www-port: {CONSOLE_MISSING}", file=sys.stderr)
        return []
    try:
        return [
            listener
            for port, is_secure in configured_ports
            for listener in listen([console.listen_ip], [port], implicit_tls=is_secure)
        ]
    except OSError as error:
        print(f"warning: www-port: {exits.format_os_error(error)}; the console is disabled", file=sys.stderr)
        return []


def _supervise(
    settings: Settings,
    reload: Callable[[], Settings],
    supervisor_name: str,
    roles: Sequence[str],
    listeners: list[Listener],
    console: list[Listener],
) -> int:
    # Processes share metrics through files. prometheus_client reads this variable when it is first imported.
    directory = Path(settings.process.run_directory) / catalogue.METRICS.name.format(supervisor=supervisor_name)
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(mode=0o700)
    os.environ["PROMETHEUS_MULTIPROC_DIR"] = str(directory)
    from mtaq.runtime.main import supervise

    return asyncio.run(
        supervise(
            settings,
            name=supervisor_name,
            roles=roles,
            listeners=listeners,
            reload=reload,
            metrics_directory=str(directory),
            console=console,
        )
    )


def raise_descriptor_limit() -> None:
    """Raise the open file limit to the hard limit; the usual 1024 allows too few connections."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


def create_directories(settings: Settings) -> None:
    """Create the data, run and message store directories, owned by the service user."""
    owner = pwd.getpwnam(settings.process.user) if settings.process.user else None
    data_directory, store_address = settings.process.data_directory, settings.storage.storage_address
    directories = [("data-directory", data_directory), ("run-directory", settings.process.run_directory)]
    if store_address is not None and store_address.kind == "dir":
        directories.append(("storage-address", store_address.location))
    for key, name in directories:
        directory = Path(name)
        try:
            if key == "storage-address":
                prepare_directory(directory, Path(data_directory, catalogue.MESSAGE_STORE_RECORD))
            else:
                directory.mkdir(mode=0o750, parents=True, exist_ok=True)
            if owner is not None and os.geteuid() == 0 and directory.exists():
                os.chown(directory, owner.pw_uid, owner.pw_gid)
        except OSError as error:
            raise OSError(error.errno, f"{key}: cannot create {directory}: {error.strerror}") from error


def try_create_directories(settings: Settings) -> None:
    """Create the data and run directories if permissions allow. For commands that are not run as root."""
    for name in (settings.process.data_directory, settings.process.run_directory):
        with contextlib.suppress(OSError):  # the command reports the directory if it needs it
            Path(name).mkdir(mode=0o750, parents=True, exist_ok=True)


def become_user(name: str | None) -> None:
    """Drop root privileges by switching to the named user and its groups."""
    if name is None:
        return
    user = pwd.getpwnam(name)
    if os.geteuid() == user.pw_uid:
        return
    try:
        os.initgroups(user.pw_name, user.pw_gid)
        os.setgid(user.pw_gid)
        os.setuid(user.pw_uid)
    except OSError as error:
        raise OSError(error.errno, f"cannot switch to user {name}: {error.strerror}") from error


def check_certificates(settings: Settings) -> None:
    """Check that the current user can load every TLS certificate and key.

    Raises:
        ConfigError: A certificate or key is unusable.
    """
    from mtaq.net.certificates import tls_options

    for port in (*settings.listen.smtp_port, *settings.listen.smtp_secure_port):
        tls = tls_options(settings.receive(port))
        if tls is not None:
            try:
                tls.load()
            except ConfigError as error:
                raise ConfigError(str(error), key=f"smtp-certificate@{port}") from error
