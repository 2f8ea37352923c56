"""``mtaq token make``: generate an API token and print it once."""

from __future__ import annotations

import argparse
import json

from mtaq.cli.helpers import add_command, update_database
from mtaq.cli.parser import Subparsers
from mtaq.cli.rules.command import add_arguments, build_rules
from mtaq.model.times import utc_now
from mtaq.rules.rule import RuleType, declared_arguments
from mtaq.rules.types.token import ApiToken, hash_token, new_token
from mtaq.runtime import exits


def add_commands(commands: Subparsers[argparse.ArgumentParser], rule_type: RuleType) -> None:
    """Register the ``token make`` subcommand."""
    summary = "generate an API token and print it once; replaces any token with the same name"
    make_parser = add_command(commands, "make", lambda args: _make_token(args, rule_type), summary)
    add_arguments(
        make_parser, {name: argument for name, argument in declared_arguments(ApiToken).items() if name != "sha256"}
    )


def _make_token(args: argparse.Namespace, rule_type: RuleType) -> int:
    token = new_token()
    (rule,) = build_rules(argparse.Namespace(**{**vars(args), "sha256": hash_token(token)}), rule_type)
    update_database(args, lambda database: database.put([rule], now=utc_now()))
    print(json.dumps({"id": rule.id, "token": token}, indent=2) if args.json else token)
    return exits.OK
