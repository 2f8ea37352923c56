"""``mtaq check-auth``: test a login against each ``smtp-auth`` backend.

Backends are queried in order, as in an SMTP session, but nothing is cached and failures are not counted. The password
is read from the terminal or standard input, because other users can see the command line.
"""

from __future__ import annotations

import argparse
import contextlib
import getpass
import secrets
import sys
import time
from collections.abc import Sequence

from mtaq.cli.parser import Subparsers, add_plain_command
from mtaq.cli.settings import add_settings_arguments, load_or_exit
from mtaq.cli.terminal import print_error
from mtaq.config import Settings
from mtaq.config.logins import AuthBackendConfig
from mtaq.config.values import integer
from mtaq.model.login import AuthVerdict
from mtaq.receive.auth.authenticator import is_well_formed
from mtaq.receive.auth.build import build_authenticator
from mtaq.receive.auth.users_file import PasswordFileBackend
from mtaq.runtime import exits
from mtaq.runtime.loop import run_in_loop

_CLIENT_IP = "127.0.0.1"
_MAX_LINE_BYTES = 4096
_EXIT_STATUS = {
    AuthVerdict.ACCEPTED: exits.OK,
    AuthVerdict.REFUSED: exits.NO_PERMISSION,
    AuthVerdict.UNAVAILABLE: exits.TEMPORARY,
}


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``check-auth`` command."""
    parser = add_plain_command(subparsers, "check-auth", _check_auth)
    parser.add_argument("user", metavar="USER", help="the username; you are prompted for the password")
    parser.add_argument("--port", metavar="N", help="use this port's smtp-auth backends instead of the global ones")
    parser.add_argument("--password-stdin", action="store_true", help="read the password from standard input")
    add_settings_arguments(parser)


def _check_auth(args: argparse.Namespace) -> int:
    try:
        port = integer(1, 65_535)(args.port) if args.port is not None else None
    except ValueError as error:
        return print_error("check-auth", f"--port: {error}", exits.USAGE)
    settings = load_or_exit(args)
    backend_configs = (settings.reception if port is None else settings.receive(port)).smtp_auth
    if not backend_configs:
        return print_error("check-auth", _format_no_backend_error(settings, port), exits.CONFIG)
    password = _read_line() if args.password_stdin else getpass.getpass("Password: ")
    if not is_well_formed(args.user, password):
        return print_error(
            "check-auth",
            "refused: the username or password is empty, too long, or contains control characters",
            exits.NO_PERMISSION,
        )
    return _EXIT_STATUS[run_in_loop(_query_backends(backend_configs, args.user, password))]


def _read_line() -> str:
    line = sys.stdin.buffer.readline(_MAX_LINE_BYTES)
    return line.decode("utf-8", "surrogateescape").rstrip("\r\n")


def _format_no_backend_error(settings: Settings, port: int | None) -> str:
    auth_ports = [str(port) for port, options in sorted(settings.ports.items()) if options.smtp_auth]
    if port is None and auth_ports:
        return f"smtp-auth is set for some ports only; use --port {' or '.join(auth_ports)}"
    return "smtp-auth is not set" + (f" for port {port}" if port is not None else "")


async def _query_backends(backend_configs: Sequence[AuthBackendConfig], user: str, password: str) -> AuthVerdict:
    authenticator = build_authenticator(
        backend_configs, clock=time.monotonic, on_unavailable=_ignore_outage, scram_secret=secrets.token_bytes(32)
    )
    verdict = AuthVerdict.REFUSED
    for backend in authenticator.backends:
        result = await backend.check(user, password, _CLIENT_IP)
        reason = result.reason
        if result.verdict is AuthVerdict.REFUSED and isinstance(backend.backend, PasswordFileBackend):
            with contextlib.suppress(OSError):
                reason = backend.backend.rejection_reason(user)
        print(f"{backend.name}: {result.verdict.value}" + (f" ({reason})" if reason else ""), flush=True)
        if result.verdict is not AuthVerdict.REFUSED:
            verdict = result.verdict
        if result.verdict is AuthVerdict.ACCEPTED:
            break
    await authenticator.close()
    return verdict


def _ignore_outage(_backend: str, _reason: str) -> None:
    """Do nothing: a backend outage is already printed with that backend's verdict."""
