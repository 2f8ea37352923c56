"""``mtaq token make``: generate an API token and print it once."""

from __future__ import annotations

import argparse
import json

from mtaq.cli import exits
from mtaq.cli.entries import add_arguments, made
from mtaq.cli.parser import Subparsers
from mtaq.cli.state import add_verb, change
from mtaq.model.times import utc_now
from mtaq.state.entry import Kind, arguments_of
from mtaq.state.kinds.token import ApiToken, digest_of_token, new_token


def add_verbs(verbs: Subparsers[argparse.ArgumentParser], kind: Kind) -> None:
    """Register the ``token make`` subcommand."""
    words = "generate an API token and print it once; replaces any token with the same name"
    making = add_verb(verbs, "make", lambda args: _make(args, kind), words)
    add_arguments(making, {name: each for name, each in arguments_of(ApiToken).items() if name != "sha256"})


def _make(args: argparse.Namespace, kind: Kind) -> int:
    token = new_token()
    (entry,) = made(argparse.Namespace(**{**vars(args), "sha256": digest_of_token(token)}), kind)
    change(args, lambda database: database.put([entry], now=utc_now()))
    print(json.dumps({"id": entry.id, "token": token}, indent=2) if args.json else token)
    return exits.OK
