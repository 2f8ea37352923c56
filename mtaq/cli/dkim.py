"""``mtaq dkim generate``, ``record`` and ``reveal``: create DKIM keys and print their DNS records."""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable
from functools import partial

from mtaq.cli import exits
from mtaq.cli.entries import add_arguments, entries_of, found, made
from mtaq.cli.parser import Subparsers
from mtaq.cli.state import add_verb, change, refuse
from mtaq.model.times import utc_now
from mtaq.state.entry import Kind, arguments_of
from mtaq.state.kinds.dkim import Algorithm, DkimKey, generate, key_facts, record_of, zone_line

_ALGORITHMS: dict[str, Algorithm] = {"rsa": "rsa-sha256", "ed25519": "ed25519-sha256"}


def add_verbs(verbs: Subparsers[argparse.ArgumentParser], kind: Kind) -> None:
    """Register the additional ``dkim`` subcommands."""
    words = "generate a DKIM key, start signing with it, and print the DNS record to publish"
    making = add_verb(verbs, "generate", lambda args: _generate(args, kind), words)
    making.add_argument("--algorithm", choices=_ALGORITHMS, default="rsa", help="RSA with 2048 bits, or Ed25519")
    add_arguments(making, arguments_of(DkimKey))
    for name, say, words in (
        ("record", _say_record, "print the DNS record for a key; exit status 1 if the key is not found"),
        ("reveal", _say_key, "print a private key; exit status 1 if it is not found"),
    ):
        asking = add_verb(verbs, name, partial(_ask, kind, say), words)
        asking.add_argument("id", metavar="ID", help="the key ID, as shown by `mtaq dkim list`")


def _generate(args: argparse.Namespace, kind: Kind) -> int:
    facts = key_facts(generate(_ALGORITHMS[args.algorithm]))
    (key,) = made(argparse.Namespace(**{**vars(args), **facts}), kind)
    if any(there.id == key.id for there in entries_of(args, kind)):
        refuse("dkim", f"the key {key.id} already exists; choose another selector or remove it first")
    change(args, lambda database: database.put([key], now=utc_now()))
    _say_record(key, as_json=args.json)
    return exits.OK


def _ask(kind: Kind, say: Callable[..., None], args: argparse.Namespace) -> int:
    key = found(args, kind)
    if key is None:
        return exits.FAILURE
    say(key, as_json=args.json)
    return exits.OK


def _say_record(key: DkimKey, *, as_json: bool) -> None:
    record = {"name": key.id, "type": "TXT", "content": record_of(key.pem)}
    print(json.dumps(record, indent=2) if as_json else zone_line(key.id, record["content"]))


def _say_key(key: DkimKey, *, as_json: bool) -> None:
    print(json.dumps({"id": key.id, "pem": key.pem}, indent=2) if as_json else key.pem.rstrip())
