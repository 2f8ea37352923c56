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

from mtaq.cli import exits
from mtaq.cli.loop import run_in_loop
from mtaq.cli.parser import Subparsers
from mtaq.cli.settings import add_settings_arguments, load_or_exit
from mtaq.cli.state import argument
from mtaq.cli.terminal import plain, print_error
from mtaq.config import ReceiveOptions, Settings
from mtaq.config.message_checks import CHECKS
from mtaq.config.values import integer
from mtaq.dns.resolver import resolver_for
from mtaq.mailauth.origin import Origin
from mtaq.mime.headers import fields
from mtaq.model.address import Address
from mtaq.model.times import utc_now
from mtaq.receive.check_refusal import refusal_of
from mtaq.receive.check_report import CheckReport
from mtaq.receive.checks import Checks
from mtaq.smtp.grammar import parse_mailbox
from mtaq.spam.filter import spam_filter_for
from mtaq.state.values import parse_ip
from mtaq.telemetry.events import EventLog, open_sink

_LINE_END = re.compile(rb"\r?\n")


class _NoMessage(ValueError):
    """The file does not contain a usable message."""


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``check-message`` command."""
    words = "run the inbound checks (SPF, DKIM, DMARC, spam) on a message file"
    parser = subparsers.add_parser("check-message", help=words, description=words)
    parser.set_defaults(func=_check_message)
    add = parser.add_argument
    add("file", metavar="FILE", help="the message; - for standard input")
    add("--ip", required=True, metavar="IP", type=argument(parse_ip), help="the client's IP address")
    add("--helo", required=True, metavar="NAME", help="the client's HELO name")
    add(
        "--from",
        required=True,
        metavar="ADDRESS",
        dest="sender",
        type=argument(_sender),
        help="the envelope sender; <> for the null sender",
    )
    add("--port", metavar="N", type=argument(integer(1, 65_535)), help="use the settings of this port")
    add("--json", action="store_true", help="print JSON")
    add_settings_arguments(parser)


def _sender(text: str) -> Address | None:
    text = text.removeprefix("<").removesuffix(">")
    return parse_mailbox(text, strict=False, smtputf8=True) if text else None


def _check_message(args: argparse.Namespace) -> int:
    settings = load_or_exit(args)
    options = settings.reception if args.port is None else settings.receive(args.port)
    try:
        content = _content(args.file, options.smtp_maxsize)
    except OSError as error:
        return print_error("check-message", exits.explain(error), exits.NO_INPUT)
    except _NoMessage as error:
        return print_error("check-message", f"{args.file}: {error}", exits.DATA)
    origin = Origin(
        client_ip=args.ip,
        helo=args.helo,
        envelope=args.sender,
        receiver=options.smtp_authserv_id or options.smtp_hostname or platform.node(),
        received_at=utc_now(),
    )
    report = run_in_loop(_checked(content, origin, settings, options))
    refusal = refusal_of(report, options.smtp_check_reject, origin)
    reply = None if refusal is None else str(refusal[0])
    if args.json:
        print(json.dumps({"checks": report.to_json(), "reply": reply}, indent=2, ensure_ascii=False))
    else:
        _print(report.to_json(), reply)
    return exits.OK


def _content(file: str, max_bytes: int) -> bytes:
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
        raise _NoMessage(f"larger than smtp-maxsize, {max_bytes} bytes")
    if next(fields(text), None) is None:
        raise _NoMessage("not a message: it has no headers")
    return _LINE_END.sub(b"\r\n", text)


async def _checked(content: bytes, origin: Origin, settings: Settings, options: ReceiveOptions) -> CheckReport:
    events = EventLog(open_sink(["stderr"]), node=settings.process.server_id, clock=utc_now, level="error")
    spam = spam_filter_for(options, _tell) if "spam" in options.smtp_check else None
    return await Checks(resolver_for(settings), events=events).run(content, origin, CHECKS, spam=spam)


def _tell(engine: str, reason: str) -> None:
    print(f"mtaq check-message: {engine}: {reason}", file=sys.stderr)


def _print(checks: Sequence[dict[str, Any]], reply: str | None) -> None:
    for item in checks:
        (check, word), *others = item.items()
        print(f"{check}: {word}")
        for name, value in others:
            print(f"  {name}: {_shown(value)}")
    if reply is not None:
        print(f"\nrefused: {_shown(reply)}")


def _shown(value: Any) -> str:
    """Format *value* on one line. It is untrusted, so terminal control characters are replaced."""
    if isinstance(value, dict):
        return ", ".join(f"{name} {_shown(one)}" for name, one in value.items())
    if isinstance(value, list):
        return ", ".join(map(_shown, value))
    if isinstance(value, bool):
        return "yes" if value else "no"
    return plain(str(value))
