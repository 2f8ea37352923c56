"""``mtaq dkim generate``, ``record`` and ``reveal``: create DKIM keys and print their DNS records."""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable
from functools import partial

from mtaq.cli.helpers import add_command, exit_with_usage_error, update_database
from mtaq.cli.parser import Subparsers
from mtaq.cli.rules.command import add_arguments, build_rules, find_rule, list_rules
from mtaq.model.times import utc_now
from mtaq.rules.rule import RuleType, declared_arguments
from mtaq.rules.types.dkim import Algorithm, DkimKey, build_txt_record, format_zone_line, generate, parse_key_fields
from mtaq.runtime import exits

_ALGORITHMS: dict[str, Algorithm] = {"rsa": "rsa-sha256", "ed25519": "ed25519-sha256"}


def add_commands(commands: Subparsers[argparse.ArgumentParser], rule_type: RuleType) -> None:
    """Register the additional ``dkim`` subcommands."""
    summary = "generate a DKIM key, start signing with it, and print the DNS record to publish"
    generate_parser = add_command(commands, "generate", lambda args: _generate_key(args, rule_type), summary)
    generate_parser.add_argument(
        "--algorithm", choices=_ALGORITHMS, default="rsa", help="RSA with 2048 bits, or Ed25519"
    )
    add_arguments(generate_parser, declared_arguments(DkimKey))
    for name, print_key, summary in (
        ("record", _print_record, "print the DNS record for a key; exits with 1 if the key is not found"),
        ("reveal", _print_private_key, "print a private key; exits with 1 if it is not found"),
    ):
        parser = add_command(commands, name, partial(_show_key, rule_type, print_key), summary)
        parser.add_argument("id", metavar="ID", help="the key ID, as shown by `mtaq dkim list`")


def _generate_key(args: argparse.Namespace, rule_type: RuleType) -> int:
    key_fields = parse_key_fields(generate(_ALGORITHMS[args.algorithm]))
    (key,) = build_rules(argparse.Namespace(**{**vars(args), **key_fields}), rule_type)
    if any(existing_key.id == key.id for existing_key in list_rules(args, rule_type)):
        exit_with_usage_error("dkim", f"the key {key.id} already exists; choose another selector or remove it first")
    update_database(args, lambda database: database.put([key], now=utc_now()))
    _print_record(key, as_json=args.json)
    return exits.OK


def _show_key(rule_type: RuleType, print_key: Callable[..., None], args: argparse.Namespace) -> int:
    key = find_rule(args, rule_type)
    if key is None:
        return exits.FAILURE
    print_key(key, as_json=args.json)
    return exits.OK


def _print_record(key: DkimKey, *, as_json: bool) -> None:
    record = {"name": key.id, "type": "TXT", "content": build_txt_record(key.pem)}
    print(json.dumps(record, indent=2) if as_json else format_zone_line(key.id, record["content"]))


def _print_private_key(key: DkimKey, *, as_json: bool) -> None:
    print(json.dumps({"id": key.id, "pem": key.pem}, indent=2) if as_json else key.pem.rstrip())
