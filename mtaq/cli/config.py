"""``mtaq config``: validate the configuration, show effective values and print the key reference."""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections.abc import Iterator

from mtaq.admin.diagnostics.directories import find_directory_problems
from mtaq.cli.checks.users_files import check_users_files
from mtaq.cli.parser import CommandHandler, Subparsers, add_plain_command, did_you_mean
from mtaq.cli.settings import add_settings_arguments, load_or_exit
from mtaq.cli.terminal import print_error
from mtaq.config import Settings
from mtaq.config.render import render_effective, render_example, render_reference
from mtaq.config.table import ALIASES, OPTIONS
from mtaq.runtime import exits


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register ``config`` and its subcommands."""
    parser = subparsers.add_parser("config", help="check, show and document the configuration")
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    _add_settings_command(
        commands, "check", _check, "validate the configuration and report all errors; exits with 78 if there are any"
    )
    show_parser = _add_settings_command(
        commands, "show", _show, "print the effective values and where each came from; passwords are masked"
    )
    show_parser.add_argument("keys", metavar="KEY", nargs="*", help="print only these keys")
    add_plain_command(commands, "example", _print_example, "print an example configuration file with all keys")
    add_plain_command(commands, "docs", _print_docs, "print the reference for all configuration keys")


def _add_settings_command(
    commands: Subparsers[argparse.ArgumentParser], name: str, func: CommandHandler, summary: str
) -> argparse.ArgumentParser:
    parser = add_plain_command(commands, name, func, summary)
    add_settings_arguments(parser)
    parser.set_defaults(reports_keys=True)  # report unknown command-line keys with the other errors
    return parser


def _check(args: argparse.Namespace) -> int:
    settings = load_or_exit(args)
    problems = [*find_directory_problems(settings), *_find_invalid_alert_targets(settings)]
    if problems:
        print(*problems, sep="\n", file=sys.stderr)
    if not check_users_files(settings) or problems:
        return exits.CONFIG
    signing_warning = _check_tls_report_signing(settings)
    if signing_warning is not None:
        print(f"warning: rabbitmq-tls-reports: reports are not sent, since {signing_warning}", file=sys.stderr)
    _warn_about_chains(settings)
    print("the configuration is valid")
    return exits.OK


def _warn_about_chains(settings: Settings) -> None:
    from mtaq.admin.diagnostics import certificates  # slow to import

    for certificate in certificates.read_certificates(settings):
        if certificate.missing_issuer:
            problem = certificates.describe_missing_issuer(certificate)
            print(f"warning: {problem}. {certificates.CHAIN_FIX}", file=sys.stderr)


def _find_invalid_alert_targets(settings: Settings) -> Iterator[str]:
    for number, url in enumerate(settings.alerts.alert_url, 1):
        from mtaq.admin.alerts.sending import describe_target, validate_target  # slow to import

        if error := asyncio.run(validate_target(url)):
            yield f"alert-url: target {describe_target(url, number)}: {error}"


def _check_tls_report_signing(settings: Settings) -> str | None:
    """Return a warning if TLS reports would lack their required DKIM signature (RFC 8460 §3), else ``None``."""
    queues, deliver = settings.queues, settings.deliver
    domain = (deliver.tls_report_from or "").rpartition("@")[2] or settings.reception.smtp_hostname
    if queues.rabbitmq_tls_reports != queues.rabbitmq_outbox or domain is None:
        return None
    from mtaq.cli.helpers import read_database_if_available  # the other subcommands need no database
    from mtaq.model.times import utc_now
    from mtaq.rules.patterns import covering_domains

    dkim_keys = read_database_if_available(settings, lambda database: database.list_rules("dkim_keys")) or []
    signed_domains = {name for key in dkim_keys if not key.is_expired(utc_now()) for name in key.signs}
    if signed_domains.isdisjoint(covering_domains(domain.lower())):
        return f"no DKIM key signs for {domain}; create one with `mtaq dkim generate {domain} SELECTOR`"
    return None


def _show(args: argparse.Namespace) -> int:
    args.overrides += tuple(word for word in args.keys if word.startswith("--"))  # argparse: a value with a space
    names = [word.partition("@")[0] for word in args.keys if not word.startswith("--")]
    keys = [ALIASES.get(name, name) for name in names]
    for key in keys:
        if key not in OPTIONS:
            return print_error("config show", f"unknown key {key!r}{did_you_mean(key, OPTIONS)}", exits.USAGE)
    sys.stdout.write(render_effective(load_or_exit(args), keys))
    return exits.OK


def _print_example(_args: argparse.Namespace) -> int:
    sys.stdout.write(render_example())
    return exits.OK


def _print_docs(_args: argparse.Namespace) -> int:
    sys.stdout.write(render_reference())
    return exits.OK
