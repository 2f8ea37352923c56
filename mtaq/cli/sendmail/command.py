"""``mtaq send``: a sendmail-compatible command that submits a message from standard input.

It submits over SMTP and has no queue of its own, so the caller remains responsible for mail that the server did not
accept. Exit statuses follow sysexits: 0 accepted for all recipients, 64 usage error, 65 invalid address or message, 67
recipient rejected permanently, 69 message rejected permanently, 75 temporary failure, 77 login rejected, 78
configuration error.
"""

from __future__ import annotations

import argparse
import asyncio
import getpass
import platform
import re
import sys
from dataclasses import replace
from datetime import datetime
from typing import Any

from mtaq.cli.main import main
from mtaq.cli.parser import Subparsers, add_plain_command
from mtaq.cli.sendmail.message import (
    add_missing_headers,
    deduplicate,
    parse_address,
    qualify_addresses,
    read_message,
    remove_bcc,
    split_recipients,
)
from mtaq.cli.sendmail.options import normalize_arguments
from mtaq.cli.sendmail.security import SessionSecurity, add_security_arguments, resolve_security
from mtaq.cli.sendmail.server import Server, resolve_server
from mtaq.cli.sendmail.session import SendOutcome, Submission, format_connection_error, verify_recipients
from mtaq.cli.sendmail.smtp_mode import proxy_session
from mtaq.cli.settings import add_settings_arguments
from mtaq.cli.terminal import print_error
from mtaq.model.address import Address
from mtaq.model.errors import RemoteProtocolError
from mtaq.protocols.mime.recipients import extract_recipients
from mtaq.protocols.smtp.client_commands import Transaction
from mtaq.protocols.smtp.dsn import RecipientDsn, encode_xtext, parse_envid, parse_notify, parse_ret
from mtaq.runtime import exits

NO_USER = 67  # EX_NOUSER
_LOGIN_REJECTED = 535  # RFC 4954 §6

#: How long to wait for a restarting relay to open its ports. Kept short because a web request may be waiting.
STARTUP_WAIT_S = 5.0

_NO_RECIPIENTS_ERROR = "no recipients: list them on the command line, or use -t", exits.USAGE
_NO_RECIPIENTS_IN_HEADERS = "no recipients in the To, Cc or Bcc headers or on the command line", exits.DATA

#: Modes of ``-b``: m and a send, s speaks SMTP, v verifies recipients, p is mailq and i is newaliases.
_MODES = frozenset("masvpi")
#: Maps ``-q`` selectors to options of ``mtaq flush``.
_FLUSH_OPTIONS = {"I": "--id", "R": "--domain"}

_INVALID_USER_CHARS = re.compile(r"[^\w.+-]+")
_is_host_name = re.compile(r"[A-Za-z0-9-]+(\.[A-Za-z0-9-]+)*").fullmatch


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``send`` command."""
    parser = add_plain_command(subparsers, "send", _send, rewrite=normalize_arguments)
    add_argument = parser.add_argument
    add_argument(
        "recipients", metavar="RECIPIENT", nargs="*", help="recipient addresses; the domain defaults to this host"
    )
    add_argument(
        "-f",
        "-r",
        metavar="ADDRESS",
        dest="sender",
        help="envelope sender; <> for the null sender; default: user@host",
    )
    add_argument("-F", metavar="NAME", dest="full_name", help="the sender's full name, used if there is no From header")
    add_argument(
        "-t", action="store_true", dest="from_fields", help="also send to the To, Cc and Bcc addresses; removes Bcc"
    )
    add_argument(
        "-i",
        "-oi",
        action="store_true",
        dest="ignore_dots",
        help="do not treat a line with a single dot as the end of input",
    )
    add_argument("-N", metavar="WHEN", dest="notify", help="when to send DSNs: never, or any of success,failure,delay")
    add_argument(
        "-R", metavar="full|hdrs", dest="ret", help="whether DSNs include the full message or only its headers"
    )
    add_argument("-V", metavar="ID", dest="envid", help="the envelope ID to include in DSNs")
    add_argument("-v", action="store_true", dest="verbose", help="print the server's address and replies")
    add_argument("-b", metavar="MODE", dest="mode", default="m",
        help=(
            "m sends a message; s speaks SMTP on standard input; v verifies recipients; p lists the queues; i "
            "does nothing (mtaq has no aliases)"
        ))  # fmt: skip
    add_argument(
        "-q",
        metavar="WHAT",
        dest="flush",
        help="retry deferred mail now: -q for all, -qIID for a message, -qRDOMAIN for a domain",
    )
    add_argument("--as-sendmail", action="store_true",
        help="behave as if invoked as sendmail; see docs/guide/submitting-mail.md")  # fmt: skip
    add_argument("--server", metavar="HOST[:PORT]",
        help="the server to submit to, on a port without implicit TLS; default: the local relay")  # fmt: skip
    add_security_arguments(parser)
    add_settings_arguments(parser)
    parser.epilog = f"Other sendmail options are accepted and ignored. {parser.epilog}"


def _send(args: argparse.Namespace) -> int:
    if args.mode not in _MODES:
        return print_error("send", f"-b{args.mode}: unsupported mode; `mtaq run` starts the relay", exits.USAGE)
    if args.mode == "i":  # newaliases: mtaq has no alias database
        return exits.OK
    if args.mode == "p" or args.flush is not None:
        return _run_queue_command(args)
    hostname = _get_hostname()
    try:
        server = resolve_server(args)
        security = resolve_security(args)
        dsn_options = _parse_dsn_options(args)
    except ValueError as error:
        return print_error("send", error, exits.USAGE)
    if args.mode == "s":
        return asyncio.run(proxy_session(server.host, server.port))
    try:
        message = _build_transaction(args, hostname)
    except ValueError as error:
        return print_error("send", error, exits.DATA)
    if not message.forward_paths:
        return print_error("send", *(_NO_RECIPIENTS_IN_HEADERS if args.from_fields else _NO_RECIPIENTS_ERROR))
    if args.verbose:
        print_error("send", f"connecting to {server.host}:{server.port}")
    if args.mode == "v":
        return _run_verify_mode(message, server, hostname, security)
    dsn = tuple(dsn_options.pop("dsn", ()) * len(message.forward_paths))
    submission = Submission(replace(message, dsn=dsn, **dsn_options), security)
    startup_wait_s = STARTUP_WAIT_S if args.server is None else 0
    try:
        asyncio.run(submission.run(server.host, server.port, hostname, startup_wait_s=startup_wait_s))
    except KeyboardInterrupt:
        submission.outcome.failure = "interrupted"
        _print_outcome(submission.outcome)
        return exits.INTERRUPTED
    if server.hint and submission.outcome.failure:
        print_error("send", server.hint)
    return _print_outcome(submission.outcome, quiet=args.as_sendmail and not args.verbose)


def _build_transaction(args: argparse.Namespace, hostname: str) -> Transaction:
    """Read the message and determine its envelope.

    Raises:
        ValueError: An address or the message is invalid.
    """
    author = parse_address(_get_current_user(), hostname)
    envelope_sender = _choose_envelope_sender(args.sender, author, hostname)
    recipients = [
        recipient
        for text in args.recipients
        for recipient in split_recipients(text, allow_unqualified=args.as_sendmail)
    ]
    content = b""
    if args.mode != "v" or args.from_fields:
        content = read_message(sys.stdin.buffer, stop_at_dot=not args.ignore_dots)
        now = datetime.now().astimezone()
        sender = envelope_sender or author
        content = add_missing_headers(content, author=sender, full_name=args.full_name, hostname=hostname, now=now)
    if args.from_fields:
        recipients += extract_recipients(content)
    if args.from_fields or args.as_sendmail:
        content = remove_bcc(content)
    addresses = deduplicate(parse_address(text, hostname) for text in recipients)
    return Transaction(
        reverse_path=envelope_sender, forward_paths=tuple(addresses), content=qualify_addresses(content, hostname)
    )


def _parse_dsn_options(args: argparse.Namespace) -> dict[str, Any]:
    """Convert ``-N``, ``-R`` and ``-V`` to ``Transaction`` attributes."""
    dsn_options: dict[str, Any] = {}
    if args.notify is not None:
        dsn_options["dsn"] = [RecipientDsn(parse_notify(args.notify.encode()))]
    if args.ret is not None:
        dsn_options["ret"] = parse_ret(args.ret.encode())
    if args.envid is not None:
        dsn_options["envid"] = parse_envid(encode_xtext(args.envid))
    return dsn_options


def _run_queue_command(args: argparse.Namespace) -> int:
    """Run the mtaq command that corresponds to sendmail's ``-bp`` or ``-q``."""
    if args.mode == "p":
        command = ["show", "queues"]
    elif args.flush[:1] in _FLUSH_OPTIONS and args.flush[1:]:
        command = ["flush", f"{_FLUSH_OPTIONS[args.flush[0]]}={args.flush[1:]}"]
    elif args.flush in ("", "f", "ff"):
        command = ["flush", "--all"]
    elif args.flush[:1] in "p0123456789":  # periodic queue runs, which the relay does anyway
        return exits.OK
    else:
        return print_error("send", f"-q{args.flush}: expected -q, -qIID or -qRDOMAIN", exits.USAGE)
    return main([*command, *([f"--config={args.config}"] if args.config else []), *args.overrides])


def _run_verify_mode(message: Transaction, server: Server, hostname: str, security: SessionSecurity) -> int:
    """Print the server's RCPT reply for each recipient."""
    try:
        replies = asyncio.run(verify_recipients(message, server.host, server.port, hostname, security))
    except (OSError, RemoteProtocolError) as error:
        return print_error("send", f"{server.host}:{server.port}: {format_connection_error(error)}", exits.TEMPORARY)
    for recipient, reply in replies.items():
        print(f"{recipient}: {reply}")
    return _exit_status(SendOutcome((), rejected={path: reply for path, reply in replies.items() if reply.code >= 400}))


def _choose_envelope_sender(text: str | None, author: Address, hostname: str) -> Address | None:
    if text is None:
        return author
    return parse_address(text, hostname) if text.strip() not in ("", "<>") else None


def _get_current_user() -> str:
    try:
        return _INVALID_USER_CHARS.sub("_", getpass.getuser())  # e.g. COMPANY\ann
    except (KeyError, OSError):  # a UID without a passwd entry, common in containers
        return "nobody"


def _get_hostname() -> str:
    name = platform.node()
    return name if _is_host_name(name) else "localhost"


def _print_outcome(outcome: SendOutcome, *, quiet: bool = False) -> int:
    """Print the outcome for each recipient and return the exit status. With *quiet*, print only failures."""
    for reply in () if quiet else outcome.replies:
        print(*(f"{reply.status or ''} {line}".strip() for line in reply.lines), sep="\n")
    for recipient, reply in outcome.rejected.items():
        print_error("send", f"{recipient}: {reply}")
    for recipient in outcome.unconfirmed:
        print_error("send", f"{recipient}: may have received the message: {outcome.reason}")
    if outcome.accepted or outcome.unconfirmed:  # list them, so that a retry can avoid duplicates
        for recipient in outcome.pending:
            print_error("send", f"{recipient}: not sent: {outcome.reason}")
    elif outcome.pending:
        print_error("send", outcome.reason)
    if outcome.accepted and (outcome.rejected or outcome.unconfirmed or outcome.pending):
        print_error("send", f"sent to the other recipients ({outcome.accepted})")
    return _exit_status(outcome)


def _exit_status(outcome: SendOutcome) -> int:
    if outcome.rejection is not None and outcome.rejection.code == _LOGIN_REJECTED:
        return exits.NO_PERMISSION
    if outcome.pending or outcome.unconfirmed:
        is_permanent = outcome.rejection is not None and outcome.rejection.is_permanent
        return exits.UNAVAILABLE if is_permanent else exits.TEMPORARY
    if not outcome.rejected:
        return exits.OK
    return NO_USER if all(reply.is_permanent for reply in outcome.rejected.values()) else exits.TEMPORARY
