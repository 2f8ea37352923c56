"""``mtaq config``: validate the configuration, show effective values and print the key reference."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable

from mtaq.cli import exits
from mtaq.cli.parser import Subparsers
from mtaq.cli.settings import add_settings_arguments, load_or_exit
from mtaq.cli.users_files import check_users_files
from mtaq.config import Settings
from mtaq.config.render import render_effective, render_example, render_reference
from mtaq.diagnostics.directories import find_directory_problems


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register ``config`` and its subcommands."""
    parser = subparsers.add_parser("config", help="check, show and document the configuration")
    verbs = parser.add_subparsers(metavar="COMMAND", required=True)
    _add_reading(
        verbs, "check", _check, "validate the configuration and report all errors; exit status 78 if there are any"
    )
    _add_reading(verbs, "show", _show, "print the effective values and where each came from; passwords are masked")
    _add_printing(verbs, "example", _example, "print a configuration file with every key")
    _add_printing(verbs, "docs", _docs, "print the reference of all keys")


Verb = Callable[[argparse.Namespace], int]


def _add_reading(verbs: Subparsers[argparse.ArgumentParser], name: str, func: Verb, words: str) -> None:
    parser = verbs.add_parser(name, help=words, description=words)
    add_settings_arguments(parser)
    parser.set_defaults(func=func, reports_keys=True)  # report unknown command-line keys with the other errors


def _add_printing(verbs: Subparsers[argparse.ArgumentParser], name: str, func: Verb, words: str) -> None:
    verbs.add_parser(name, help=words, description=words).set_defaults(func=func)


def _check(args: argparse.Namespace) -> int:
    settings = load_or_exit(args)
    problems = find_directory_problems(settings)
    if problems:
        print(*problems, sep="\n", file=sys.stderr)
    if not check_users_files(settings) or problems:
        return exits.CONFIG
    unsigned = _unsigned_reports(settings)
    if unsigned is not None:
        print(f"warning: rabbitmq-tls-reports: reports are not sent, since {unsigned}", file=sys.stderr)
    print("the configuration is valid")
    return exits.OK


def _unsigned_reports(settings: Settings) -> str | None:
    """Return a warning if TLS reports would lack their required DKIM signature (RFC 8460 §3), else ``None``."""
    queues, deliver = settings.queues, settings.deliver
    domain = (deliver.tls_report_from or "").rpartition("@")[2] or settings.reception.smtp_hostname
    if queues.rabbitmq_tls_reports != queues.rabbitmq_outbox or domain is None:
        return None
    from mtaq.cli.state import read_if_there  # the other subcommands need no database
    from mtaq.model.times import utc_now
    from mtaq.state.patterns import covering

    keys = read_if_there(settings, lambda database: database.entries("dkim_keys")) or []
    signed = {name for key in keys if not key.is_over(utc_now()) for name in key.signs}
    if signed.isdisjoint(covering(domain.lower())):
        return f"no DKIM key signs for {domain}; create one with `mtaq dkim generate {domain} SELECTOR`"
    return None


def _show(args: argparse.Namespace) -> int:
    sys.stdout.write(render_effective(load_or_exit(args)))
    return exits.OK


def _example(_args: argparse.Namespace) -> int:
    sys.stdout.write(render_example())
    return exits.OK


def _docs(_args: argparse.Namespace) -> int:
    sys.stdout.write(render_reference())
    return exits.OK
