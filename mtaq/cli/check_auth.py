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

from mtaq.cli import exits
from mtaq.cli.loop import run_in_loop
from mtaq.cli.parser import Subparsers
from mtaq.cli.settings import add_settings_arguments, load_or_exit
from mtaq.cli.terminal import print_error
from mtaq.config import Settings
from mtaq.config.logins import Login
from mtaq.config.values import integer
from mtaq.model.login import LoginVerdict
from mtaq.smtpauth.authenticator import may_be_asked
from mtaq.smtpauth.build import authenticator_for
from mtaq.smtpauth.users_file import UsersFile

_CLIENT_IP = "127.0.0.1"
_MAX_LINE_BYTES = 4096
_STATUS = {
    LoginVerdict.ACCEPTED: exits.OK,
    LoginVerdict.REFUSED: exits.NO_PERMISSION,
    LoginVerdict.UNAVAILABLE: exits.TEMPORARY,
}


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``check-auth`` command."""
    words = "test an SMTP AUTH login; exit status 0 accepted, 77 rejected, 75 backend unavailable"
    parser = subparsers.add_parser("check-auth", help=words, description=words)
    parser.set_defaults(func=_check_auth)
    parser.add_argument("user", metavar="USER", help="the username; you are prompted for the password")
    parser.add_argument("--port", metavar="N", help="use this port's smtp-auth instead of the global setting")
    parser.add_argument("--password-stdin", action="store_true", help="read the password from standard input")
    add_settings_arguments(parser)


def _check_auth(args: argparse.Namespace) -> int:
    try:
        port = integer(1, 65_535)(args.port) if args.port is not None else None
    except ValueError as error:
        return print_error("check-auth", f"--port: {error}", exits.USAGE)
    settings = load_or_exit(args)
    logins = (settings.reception if port is None else settings.receive(port)).smtp_auth
    if not logins:
        return print_error("check-auth", _nobody(settings, port), exits.CONFIG)
    password = _read_line() if args.password_stdin else getpass.getpass("Password: ")
    if not may_be_asked(args.user, password):
        return print_error(
            "check-auth",
            "refused: the username or password is empty, too long, or contains control characters",
            exits.NO_PERMISSION,
        )
    return _STATUS[run_in_loop(_ask(logins, args.user, password))]


def _read_line() -> str:
    line = sys.stdin.buffer.readline(_MAX_LINE_BYTES)
    return line.decode("utf-8", "surrogateescape").rstrip("\r\n")


def _nobody(settings: Settings, port: int | None) -> str:
    elsewhere = [str(number) for number, options in sorted(settings.ports.items()) if options.smtp_auth]
    if port is None and elsewhere:
        return f"smtp-auth is set for some ports only; use --port {' or '.join(elsewhere)}"
    return "smtp-auth is not set" + (f" for port {port}" if port is not None else "")


async def _ask(logins: Sequence[Login], user: str, password: str) -> LoginVerdict:
    authenticator = authenticator_for(
        logins, clock=time.monotonic, on_unavailable=_ignore, scram_secret=secrets.token_bytes(32)
    )
    verdict = LoginVerdict.REFUSED
    for form in authenticator.forms:
        answer = await form.ask(user, password, _CLIENT_IP)
        reason = answer.reason
        if answer.verdict is LoginVerdict.REFUSED and isinstance(form.backend, UsersFile):
            with contextlib.suppress(OSError):
                reason = form.backend.why_refused(user)
        print(f"{form.name}: {answer.verdict.value}" + (f" ({reason})" if reason else ""), flush=True)
        if answer.verdict is not LoginVerdict.REFUSED:
            verdict = answer.verdict
        if answer.verdict is LoginVerdict.ACCEPTED:
            break
    await authenticator.close()
    return verdict


def _ignore(_form: str, _reason: str) -> None:
    """Ignore backend outages, which are printed with the verdicts anyway."""
