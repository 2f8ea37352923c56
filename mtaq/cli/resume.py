"""``mtaq resume``: remove delivery pauses."""

from __future__ import annotations

import argparse
import sys
from dataclasses import replace

from mtaq.cli import exits
from mtaq.cli.entries import add_arguments, entries_of, made, take_out
from mtaq.cli.parser import Subparsers
from mtaq.cli.state import add_verb, refuse
from mtaq.cli.verbs import VERBS
from mtaq.state.kinds import KINDS
from mtaq.state.kinds.pause import CONDITIONS


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``resume`` command."""
    parser = add_verb(subparsers, "resume", _resume, VERBS["resume"].words)
    parser.add_argument("ids", nargs="*", metavar="ID", help="a pause ID, as shown by `mtaq pause list`")
    add_arguments(parser, CONDITIONS)
    parser.add_argument("--all", action="store_true", default=argparse.SUPPRESS, help="remove all pauses")


def _resume(args: argparse.Namespace) -> int:
    kind, is_all, has_conditions = KINDS["pauses"], "all" in args, any(name in args for name in CONDITIONS)
    if [is_all, bool(args.ids), has_conditions].count(True) != 1:
        refuse("resume", "specify exactly one of: pause IDs, the conditions of a pause, or --all")
    ids = args.ids
    if has_conditions:
        (own,) = made(args, kind)
        wanted = {own.id, replace(own, automatic=True).id}
        ids = [pause.id for pause in entries_of(args, kind) if pause.id in wanted]
    elif is_all:
        ids = [pause.id for pause in entries_of(args, kind)]
    if not ids:
        print("mtaq: no pause matches these conditions", file=sys.stderr)
        return exits.FAILURE
    return take_out(args, kind, {id: f"pause {id}" for id in ids})
