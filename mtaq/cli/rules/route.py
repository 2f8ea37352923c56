"""``mtaq route providers``: list the provider presets."""

from __future__ import annotations

import argparse
import json
from dataclasses import asdict

from mtaq.cli.helpers import add_command, print_rows
from mtaq.cli.parser import Subparsers
from mtaq.cli.rules.command import hyphenate_keys
from mtaq.config.providers import PRESETS_FILE, load_mailbox_providers, load_smarthost_providers
from mtaq.rules.rule import Row, RuleType
from mtaq.rules.types.flood import describe_effect, preset_flood_patterns
from mtaq.rules.types.throttle import Limits
from mtaq.runtime import exits


def add_commands(commands: Subparsers[argparse.ArgumentParser], _rule_type: RuleType) -> None:
    """Register the ``route providers`` subcommand."""
    add_command(commands, "providers", _list_providers, "list the presets for smarthosts and mailbox providers")


def _list_providers(args: argparse.Namespace) -> int:
    if args.json:
        presets = [*map(asdict, load_smarthost_providers().values()), *map(asdict, load_mailbox_providers())]
        print(json.dumps([hyphenate_keys(preset) for preset in presets], indent=2))
        return exits.OK
    smarthosts: list[Row] = [
        {
            "smarthost": provider.name,
            "host": f"{provider.host}:{provider.port}",
            "security": "verified",
            "limits": f"{Limits(**provider.limits)}, recipients per message {provider.max_recipients}",
        }
        for provider in load_smarthost_providers().values()
    ]
    mailboxes: list[Row] = [
        {
            "direct to": provider.name,
            "mx hosts": ", ".join(provider.sites),
            "limits": str(Limits(**provider.limits)),
            "backoff": "; ".join(
                f"{pattern.reply}: {describe_effect(pattern)}" for pattern in preset_flood_patterns(provider)
            ),
        }
        for provider in load_mailbox_providers()
    ]
    for rows in (smarthosts, mailboxes):
        print_rows(rows, as_json=False, empty_text="")
        print()
    print(f"Details and sources: {PRESETS_FILE}")
    return exits.OK
