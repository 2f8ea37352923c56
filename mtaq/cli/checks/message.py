"""``mtaq check-message``: run the inbound checks on a message file and explain the results.

All checks run for the given client and envelope, using the configured resolver and spam filter. The exit status is 0
regardless of the verdicts, 65 if the file is not a message, and 66 if it cannot be read.
"""

from __future__ import annotations

import argparse
import json
import platform
import re
import sys
from collections.abc import Sequence
from typing import Any

from mtaq.cli.helpers import make_argument_type
from mtaq.cli.parser import Subparsers, add_plain_command
from mtaq.cli.settings import add_settings_arguments, load_or_exit
from mtaq.cli.terminal import print_error, sanitize_text
from mtaq.config import ReceiveOptions, Settings
from mtaq.config.message_checks import CHECKS
from mtaq.config.values import integer
from mtaq.model.address import Address
from mtaq.model.times import utc_now
from mtaq.protocols.dns.resolver import create_resolver
from mtaq.protocols.mailauth.origin import Origin
from mtaq.protocols.mime.headers import iter_fields
from mtaq.protocols.smtp.grammar import parse_mailbox
from mtaq.receive.check_rejection import find_check_rejection
from mtaq.receive.check_report import CheckReport
from mtaq.receive.checks import CheckRunner
from mtaq.receive.spam.filter import build_spam_filter
from mtaq.rules.values import parse_ip
from mtaq.runtime import exits
from mtaq.runtime.loop import run_in_loop
from mtaq.telemetry.events import EventLog, open_sink

_LINE_END = re.compile(rb"\r?\n")


class _InvalidMessage(ValueError):
    """The file does not contain a usable message."""


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``check-message`` command."""
    parser = add_plain_command(subparsers, "check-message", _check_message)
    add_argument = parser.add_argument
    add_argument("file", metavar="FILE", help="the message file, or - for standard input")
    add_argument("--ip", required=True, metavar="IP", type=make_argument_type(parse_ip), help="the client's IP address")
    add_argument("--helo", required=True, metavar="NAME", help="the client's HELO name")
    add_argument(
        "--from",
        required=True,
        metavar="ADDRESS",
        dest="sender",
        type=make_argument_type(_parse_sender),
        help="the envelope sender; <> for the null sender",
    )
    add_argument(
        "--port", metavar="N", type=make_argument_type(integer(1, 65_535)), help="use the settings of this port"
    )
    add_argument("--json", action="store_true", help="print JSON")
    add_settings_arguments(parser)


def _parse_sender(text: str) -> Address | None:
    text = text.removeprefix("<").removesuffix(">")
    return parse_mailbox(text, strict=False, smtputf8=True) if text else None


def _check_message(args: argparse.Namespace) -> int:
    settings = load_or_exit(args)
    options = settings.reception if args.port is None else settings.receive(args.port)
    try:
        content = _read_content(args.file, options.smtp_maxsize)
    except OSError as error:
        return print_error("check-message", exits.format_os_error(error), exits.NO_INPUT)
    except _InvalidMessage as error:
        return print_error("check-message", f"{args.file}: {error}", exits.DATA)
    origin = Origin(
        client_ip=args.ip,
        helo=args.helo,
        envelope=args.sender,
        receiver=options.smtp_authserv_id or options.smtp_hostname or platform.node(),
        received_at=utc_now(),
    )
    report = run_in_loop(_run_checks(content, origin, settings, options))
    rejection = find_check_rejection(report, options.smtp_check_reject, origin, options.smtp_check_exempt_range)
    reply = None if rejection is None else str(rejection[0])
    if args.json:
        print(json.dumps({"checks": report.to_json(), "reply": reply}, indent=2, ensure_ascii=False))
    else:
        _print_report(report.to_json(), reply)
    return exits.OK


def _read_content(file: str, max_bytes: int) -> bytes:
    """Read the message in *file* and convert its line endings to CRLF.

    Raises:
        OSError: The file cannot be read.
        _InvalidMessage: The message has no headers or exceeds *max_bytes*.
    """
    if file == "-":
        text = sys.stdin.buffer.read(max_bytes + 1)
    else:
        with open(file, "rb") as stream:
            text = stream.read(max_bytes + 1)
    if len(text) > max_bytes:
        raise _InvalidMessage(f"the message is larger than smtp-maxsize ({max_bytes} bytes)")
    if next(iter_fields(text), None) is None:
        raise _InvalidMessage("not an email message: the file has no headers")
    return _LINE_END.sub(b"\r\n", text)


async def _run_checks(content: bytes, origin: Origin, settings: Settings, options: ReceiveOptions) -> CheckReport:
    events = EventLog(open_sink(["stderr"]), node=settings.process.server_id, clock=utc_now, level="error")
    spam_filter = build_spam_filter(options, _print_filter_error) if "spam" in options.smtp_check else None
    return await CheckRunner(create_resolver(settings), events=events).run(content, origin, CHECKS, spam=spam_filter)


def _print_filter_error(engine: str, reason: str) -> None:
    print(f"mtaq check-message: {engine}: {reason}", file=sys.stderr)


def _print_report(checks: Sequence[dict[str, Any]], reply: str | None) -> None:
    for item in checks:
        (check, verdict), *details = item.items()
        print(f"{check}: {verdict}")
        for name, value in details:
            print(f"  {name}: {_format_value(value)}")
    if reply is not None:
        print(f"\nrefused: {_format_value(reply)}")


def _format_value(value: Any) -> str:
    """Format *value* on one line. It is untrusted, so terminal control characters are replaced."""
    if isinstance(value, dict):
        return ", ".join(f"{name} {_format_value(item)}" for name, item in value.items())
    if isinstance(value, list):
        return ", ".join(map(_format_value, value))
    if isinstance(value, bool):
        return "yes" if value else "no"
    return sanitize_text(str(value))
