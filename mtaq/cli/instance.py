"""``mtaq reload``, ``status`` and ``health``: commands that talk to the running instance."""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import signal
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

from mtaq.cli.parser import Subparsers, add_plain_command
from mtaq.cli.settings import add_settings_arguments, load_or_exit
from mtaq.cli.terminal import exit_with_error
from mtaq.config import Settings
from mtaq.model.queue_message import WAITING_FOR_DATABASE
from mtaq.runtime import exits
from mtaq.runtime.ipc.control_socket import TIMEOUT_S, send_control_request
from mtaq.runtime.ipc.run_directory import RunningSupervisor, find_supervisors

_CONNECT_RETRY_S = 0.1


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``reload``, ``health`` and ``status`` commands."""
    for name, function in (("reload", _reload), ("health", _run_health), ("status", _run_status)):
        parser = add_plain_command(subparsers, name, function)
        if name == "status":
            parser.add_argument("--json", action="store_true", help="print JSON")
            parser.add_argument("--strict", action="store_true", help="also exit with 1 if there is any problem")
        add_settings_arguments(parser)


def find_supervisors_or_exit(run_directory: Path) -> list[RunningSupervisor]:
    """Return the live supervisors, or exit with status 77 if they belong to another user."""
    try:
        return find_supervisors(run_directory)
    except PermissionError as error:
        exit_with_error(exits.format_os_error(error), exits.NO_PERMISSION)


def _send_command(supervisor: RunningSupervisor, command: str) -> dict[str, Any]:
    """Send a command to a supervisor. If it is still starting, wait for its socket to appear."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return asyncio.run(send_control_request(supervisor.socket, command=command))
        except (FileNotFoundError, ConnectionRefusedError):
            if time.monotonic() > deadline:
                raise
            time.sleep(_CONNECT_RETRY_S)


def _reload(args: argparse.Namespace) -> int:
    run_directory = Path(load_or_exit(args).process.run_directory)  # an invalid file stops here and changes nothing
    supervisors = find_supervisors_or_exit(run_directory)
    if not supervisors:
        print(f"mtaq: no instance is running in {run_directory}", file=sys.stderr)
        return exits.UNAVAILABLE
    return max(map(_reload_supervisor, supervisors))


def _reload_supervisor(supervisor: RunningSupervisor) -> int:
    name = supervisor.name
    try:
        reply = _send_command(supervisor, "reload")
        if reply.get("error", "").startswith("expected show"):  # an older release, not restarted since the upgrade
            os.kill(supervisor.pid, signal.SIGHUP)
            return exits.OK
    except OSError as error:
        print(f"mtaq: cannot reload {name}: {error.strerror or error}", file=sys.stderr)
        return exits.NO_PERMISSION if isinstance(error, PermissionError) else exits.UNAVAILABLE
    if "rejected" in reply:
        print(f"mtaq: {name} keeps its previous configuration: {reply['rejected']}", file=sys.stderr)
        return exits.CONFIG
    if "error" in reply:
        print(f"mtaq: {name}: {reply['error']}", file=sys.stderr)
        return exits.TEMPORARY
    if reply["needs_restart"]:
        print(f"warning: {name} needs a restart to apply {', '.join(reply['needs_restart'])}", file=sys.stderr)
    return exits.OK


def _run_status(args: argparse.Namespace) -> int:
    """Print the health assessment.

    Without ``--strict``, the exit status reflects only readiness, so that a monitor does not restart mtaq because
    delivery is paused.
    """
    settings = load_or_exit(args)
    supervisors = find_supervisors_or_exit(Path(settings.process.run_directory))
    if not supervisors and not args.json:
        print(f"no instance is running in {settings.process.run_directory}")
        return exits.UNAVAILABLE
    from mtaq.admin.diagnostics.health.assessment import assess
    from mtaq.admin.diagnostics.health.observation import Observation, observe
    from mtaq.admin.diagnostics.health.processes import ProcessHealth
    from mtaq.cli.checks.output import print_finding  # these are slow to import, and `mtaq health` runs often

    empty_observation = Observation(settings=settings, now=time.time(), processes=ProcessHealth(supervisors=[]))
    observation = asyncio.run(observe(settings)) if supervisors else empty_observation
    workers = observation.processes.workers
    problems = [] if observation.processes.supervisors is None else assess(observation)  # they belong to another user
    is_down = any(problem.check in ("stopped", "worker") or problem.rule == "away broker" for problem in problems)
    is_down = is_down or any(worker.broker == WAITING_FOR_DATABASE for worker in workers)
    rows = [
        {
            "role": role,
            "number": worker_number,
            "ready": state == "running" and broker_state == "up",
            "broker": broker_state,
        }
        for role, worker_number, state, broker_state in workers
    ]
    is_ready = bool(rows) and not is_down and all(row["ready"] for row in rows)
    report = {"ready": is_ready, "workers": rows, "problems": [problem.to_json() for problem in problems]}
    has_metrics_port = settings.process.metrics_port is not None
    ready_status = exits.FAILURE if args.strict and problems else exits.OK
    if args.json:
        print(json.dumps(report))
        return ready_status if is_ready else exits.UNAVAILABLE
    print(f"mtaq is running: process {', '.join(str(supervisor.pid) for supervisor in supervisors)}")
    for problem in problems:
        print_finding("", problem.to_finding(), indent=2)
    if not workers and not is_down:  # they are starting, or belong to another user or an older release
        print("the state of its workers is unknown; run `mtaq doctor` as the relay's user")
        if args.strict:
            return exits.UNAVAILABLE
        return _check_readiness_endpoint(settings) if has_metrics_port else exits.OK
    if not problems:
        print("no problems found" if is_ready else "its workers are starting")
    if has_metrics_port:
        print(json.dumps(report))
    return exits.UNAVAILABLE if is_down or ((has_metrics_port or args.strict) and not is_ready) else ready_status


def _run_health(args: argparse.Namespace) -> int:
    return _check_readiness_endpoint(load_or_exit(args))


def _check_readiness_endpoint(settings: Settings) -> int:
    address = settings.process.metrics_port
    if address is None:
        print("mtaq: health requires metrics-port, which is not set", file=sys.stderr)
        return exits.CONFIG
    loopback_ips = {"*": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 - compared, not bound
    host = loopback_ips.get(address.host, address.host)
    url = f"http://{f'[{host}]' if ':' in host else host}:{address.port}/ready"
    try:
        with urllib.request.urlopen(url, timeout=5) as response:
            report = json.load(response)
    except urllib.error.HTTPError as error:
        print(error.read().decode("utf-8", "replace"))
        return exits.UNAVAILABLE
    except (OSError, ValueError) as error:
        print(f"mtaq: no response from {url}: {error}", file=sys.stderr)
        return exits.UNAVAILABLE
    print(json.dumps(report))
    return exits.OK
