"""``mtaq resume``: remove delivery pauses."""

from __future__ import annotations

import argparse
import sys
from dataclasses import replace

from mtaq.cli.helpers import add_command, exit_with_usage_error
from mtaq.cli.parser import Subparsers
from mtaq.cli.rules.command import add_arguments, build_rules, list_rules, remove_rules
from mtaq.rules.types import RULE_TYPES
from mtaq.rules.types.pause import CONDITIONS
from mtaq.runtime import exits


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``resume`` command."""
    parser = add_command(subparsers, "resume", _resume)
    parser.add_argument("ids", nargs="*", metavar="ID", help="a pause ID, as shown by `mtaq pause list`")
    add_arguments(parser, CONDITIONS)
    parser.add_argument("--all", action="store_true", default=argparse.SUPPRESS, help="remove all pauses")


def _resume(args: argparse.Namespace) -> int:
    rule_type, should_resume_all, has_conditions = (
        RULE_TYPES["pauses"],
        "all" in args,
        any(name in args for name in CONDITIONS),
    )
    if [should_resume_all, bool(args.ids), has_conditions].count(True) != 1:
        exit_with_usage_error("resume", "specify exactly one of: pause IDs, the conditions of a pause, or --all")
    ids = args.ids
    if has_conditions:
        (manual_pause,) = build_rules(args, rule_type)
        matching_ids = {manual_pause.id, replace(manual_pause, automatic=True).id}
        # The automatic pause of a route also names its site.
        route = args.route if [name for name in CONDITIONS if name in args] == ["route"] else None
        ids = [
            pause.id
            for pause in list_rules(args, rule_type)
            if pause.id in matching_ids or (pause.automatic and route is not None and pause.route == route)
        ]
    elif should_resume_all:
        ids = [pause.id for pause in list_rules(args, rule_type)]
    if not ids:
        print("mtaq: no pause matches these conditions", file=sys.stderr)
        return exits.FAILURE
    return remove_rules(args, rule_type, {id: f"pause {id}" for id in ids})
