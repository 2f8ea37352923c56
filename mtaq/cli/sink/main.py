"""``mtaq sink``: a test SMTP server that accepts all mail and can simulate failures.

Never use it for real mail: it has no access control, no queue and no fsync. ``script`` defines the script language.
"""

from __future__ import annotations

import argparse
import asyncio
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from mtaq.cli.parser import Subparsers, add_plain_command
from mtaq.cli.sink.addresses import SinkAddress, parse_listen_addresses
from mtaq.cli.sink.faults import STAGES
from mtaq.cli.sink.host import SinkHost
from mtaq.cli.sink.profile import Profile
from mtaq.cli.sink.record import MAX_TRIAL_MESSAGES, SinkRecorder
from mtaq.cli.sink.script import Script, expand_shorthand_options, get_provider_rule, parse_line, parse_script
from mtaq.cli.sink.server import SinkBuilder, start, stop
from mtaq.config.values import parse_byte_count
from mtaq.model.errors import ConfigError
from mtaq.model.text_file import decode
from mtaq.net.listeners import Listener, listen
from mtaq.runtime import exits
from mtaq.runtime.loop import run_in_loop

_STAGES = ", ".join(STAGES)


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``sink`` command."""
    parser = add_plain_command(subparsers, "sink", _run_sink)
    _add_basic_arguments(parser)
    _add_fault_arguments(
        parser.add_argument_group("fault injection", f"STAGE is one of {_STAGES}; see docs/guide/test-server.md")
    )


def _add_basic_arguments(parser: argparse.ArgumentParser) -> None:
    add_argument = parser.add_argument
    listen_help = "address to listen on, or a range such as 127.0.0.2-9:PORT; may be repeated; default: 127.0.0.1:2526"
    add_argument("--listen", metavar="IP:PORT", action="append", default=[], help=listen_help)
    add_argument(
        "--listen-tls", metavar="IP:PORT", action="append", default=[], help="like --listen, with implicit TLS"
    )
    add_argument(
        "--hostname", metavar="NAME", default="sink.localhost", help="hostname in the greeting; default: sink.localhost"
    )
    add_argument("--maxsize", metavar="SIZE", default="512MB", help="maximum message size; default: 512MB")
    add_argument("--maildir", metavar="DIR", type=Path, help="store each message unchanged as a file in DIR/new")
    trial_help = f"like --maildir, but keep the last {MAX_TRIAL_MESSAGES} messages for the web console to show"
    add_argument("--trial", metavar="DIR", type=Path, help=trial_help)
    add_argument("--log", metavar="FILE", type=Path, help="append a JSON line for each message to this file")
    add_argument("--log-all", action="store_true", help="also log connections, rejections and faults")
    add_argument("--discard", action="store_true", help="do not store or print messages")
    add_argument("--certificate", metavar="FILE", type=Path, help="offer STARTTLS with this PEM certificate")
    add_argument(
        "--key", metavar="FILE", type=Path, help="the certificate's private key, if it is in a separate PEM file"
    )
    add_argument(
        "--ca", metavar="FILE", type=Path, help="write the CA certificate for the generated certificates to this file"
    )


def _add_fault_arguments(argument_group: argparse._ArgumentGroup) -> None:
    add_argument = argument_group.add_argument
    summary = "a file of rules and settings, one per line; may be repeated"
    add_argument("--script", metavar="FILE", type=Path, action="append", default=[], help=summary)
    add_argument(
        "--rule",
        metavar="LINE",
        action="append",
        default=[],
        help="a single rule or setting, applied after any --script files; may be repeated",
    )
    add_argument(
        "--texts",
        metavar="NAME",
        action="append",
        default=[],
        help="imitate a mailbox provider's rejection, such as gmail:rate",
    )
    add_argument(
        "--reply", metavar="STAGE=ANSWER", action="append", default=[], help="short for --rule 'STAGE: ANSWER'"
    )
    add_argument("--drop", metavar="STAGE", action="append", default=[], help="short for --rule 'STAGE: drop'")
    add_argument(
        "--delay", metavar="STAGE=SECONDS", action="append", default=[], help="short for --rule 'STAGE: wait SECONDS'"
    )
    add_argument(
        "--percent",
        metavar="N",
        type=float,
        default=100.0,
        help="trigger each fault only N percent of the time; default: 100",
    )
    add_argument(
        "--seed",
        metavar="N",
        type=int,
        help="with --percent, trigger faults at random using this seed, not at regular intervals",
    )


def _run_sink(args: argparse.Namespace) -> int:
    try:
        _validate_arguments(args)
        plain_addresses, tls_addresses = (
            _parse_listen_option("--listen", args.listen),
            _parse_listen_option("--listen-tls", args.listen_tls),
        )
        profile = Profile(
            hostname=args.hostname,
            max_size_bytes=parse_byte_count(args.maxsize),
            certificate=args.certificate,
            key=args.key,
        )
        script = _script_from_arguments(args)
    except ValueError as error:
        return _print_error(error, exits.USAGE)
    try:
        for path in reversed(args.script):
            script = parse_script(decode(path.read_bytes()), str(path)) + script
    except (OSError, ValueError) as error:
        return _print_error(error, exits.CONFIG)
    addresses = [(address, False) for address in plain_addresses] + [(address, True) for address in tls_addresses]
    return _listen_and_run(args, addresses or [(SinkAddress("127.0.0.1", 2526), False)], profile, script)


def _validate_arguments(args: argparse.Namespace) -> None:
    if not 0.0 <= args.percent <= 100.0:
        raise ValueError("--percent: expected a number from 0 to 100")
    if args.discard and args.maildir is not None:
        raise ValueError("--discard cannot be combined with --maildir")
    if args.trial is not None and (args.discard or args.maildir is not None):
        raise ValueError("--trial cannot be combined with --discard or --maildir")
    if args.log_all and args.log is None:
        raise ValueError("--log-all needs --log")


def _parse_listen_option(option: str, texts: Sequence[str]) -> list[SinkAddress]:
    try:
        return [address for text in texts for address in parse_listen_addresses(text)]
    except ValueError as error:
        raise ValueError(f"{option} {error}") from error


def _script_from_arguments(args: argparse.Namespace) -> Script:
    """Build a script from ``--rule``, ``--texts`` and the shorthand options."""
    script = Script()
    for line in args.rule:
        try:
            script += parse_line(line)
        except ValueError as error:
            raise ValueError(f"--rule {line!r}: {error}") from error
    script += Script(tuple(map(get_provider_rule, args.texts)))
    return sum(map(parse_line, expand_shorthand_options(args.reply, args.drop, args.delay)), script)


def _print_error(error: Exception, status: int) -> int:
    text = exits.format_os_error(error) if isinstance(error, OSError) else str(error)
    for line in text.splitlines():
        print(f"mtaq sink: {line}", file=sys.stderr)
    return status


def _listen_and_run(
    args: argparse.Namespace, addresses: Sequence[tuple[SinkAddress, bool]], profile: Profile, script: Script
) -> int:
    try:
        recorder = SinkRecorder(
            maildir=args.trial or args.maildir, log=args.log, verbose=not args.discard, log_all=args.log_all,
            is_trial=args.trial is not None,
        )  # fmt: skip
        builder = SinkBuilder(recorder, script, profile, percent=args.percent, seed=args.seed)
        endpoints = [
            (sink, listener)
            for address, implicit_tls in addresses
            for sink in [builder.build(address, implicit_tls=implicit_tls)]
            for listener in listen([address.ip], [address.port])
        ]
        if args.ca is not None:
            builder.authority.write(args.ca)
    except ConfigError as error:
        return _print_error(error, exits.CONFIG)
    except OSError as error:
        print(f"mtaq sink: {error}", file=sys.stderr)
        return exits.CANNOT_CREATE if error.filename else exits.OS_ERROR
    run_in_loop(_serve(endpoints))
    print(f"{recorder.count} messages taken", flush=True)
    return exits.OK


async def _serve(endpoints: Sequence[tuple[SinkHost, Listener]]) -> None:
    loop = asyncio.get_running_loop()
    stop_requested = asyncio.Event()
    for signum in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signum, stop_requested.set)
    servers = []
    for sink, listener in endpoints:
        servers.append(await start(sink, listener.sock))
        print(f"listening on {listener}", flush=True)
    await stop_requested.wait()
    await stop(servers, [sink for sink, _ in endpoints])
