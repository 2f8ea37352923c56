"""The rule commands (``throttle``, ``pause``, ``local`` and so on), generated from ``mtaq.rules.types``.

Every rule type has ``add``, ``list`` and ``remove``. Types with rule IDs also have ``show``, and some have ``test``.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from importlib import import_module
from pathlib import Path
from typing import Any

from mtaq.cli.commands import COMMANDS
from mtaq.cli.helpers import (
    add_command,
    exit_with_usage_error,
    make_argument_type,
    print_removed,
    print_rows,
    query_database,
    read_database,
    update_database,
)
from mtaq.cli.parser import Subparsers
from mtaq.cli.settings import load_or_exit
from mtaq.model.masking import mask_properties
from mtaq.model.secret_file import decode_secret
from mtaq.model.times import utc_now
from mtaq.rules.rows import to_json
from mtaq.rules.rule import Argument, Row, Rule, RuleType, declared_arguments, restore_secrets, secret_fields
from mtaq.rules.rule_set import build_live_rules
from mtaq.rules.types import RULE_TYPES
from mtaq.rules.values import MAX_SECRET_LENGTH, parse_secret
from mtaq.runtime import exits

#: Fields that are never printed.
_SECRET_FIELDS = frozenset({"pem"})
_JSON_NAMES = {"expires_at": "expires", "created_at": "added", "starts_at": "starts", "starts_on": "starts"}


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register a command for each rule type."""
    for rule_type in RULE_TYPES.values():
        summary = COMMANDS[rule_type.command].summary if rule_type.command in COMMANDS else rule_type.add_help
        commands = subparsers.add_parser(rule_type.command, help=summary).add_subparsers(
            metavar="COMMAND", required=True
        )
        _add_rule_commands(commands, rule_type)
        if rule_type.extra_commands_module:
            import_module(rule_type.extra_commands_module).add_commands(commands, rule_type)


def _add_rule_commands(commands: Subparsers[argparse.ArgumentParser], rule_type: RuleType) -> None:
    arguments = declared_arguments(rule_type.rule_class)
    add_rule_parser = add_command(
        commands, rule_type.add_command, lambda args: _add(args, rule_type), rule_type.add_help
    )
    common_arguments = {name: arguments.pop(name) for name in declared_arguments(Rule)}
    for name in secret_fields(rule_type.rule_class):
        flags, options = arguments[name]
        help = f"a file that holds {options['help']}, or - for standard input"
        arguments[name] = Argument(flags, {**options, "type": _read_secret, "help": help})
    add_arguments(add_rule_parser, arguments)
    add_arguments(add_rule_parser, rule_type.arguments)
    add_arguments(
        add_rule_parser,
        {name: argument for name, argument in common_arguments.items() if name not in rule_type.exclude},
    )
    add_command(commands, "list", lambda args: _list(args, rule_type), f"list all active {rule_type.command} rules")
    summary = "remove one or more rules; exits with 1 if a rule is not found"
    remove_parser = add_command(commands, "remove", lambda args: _remove(args, rule_type), summary)
    if rule_type.repeated_field:
        repeated_argument = arguments[rule_type.repeated_field]
        add_arguments(
            remove_parser,
            {rule_type.repeated_field: Argument(repeated_argument.flags, {**repeated_argument.options, "nargs": "+"})},
        )
        add_arguments(
            remove_parser, {name: arguments[name] for name in rule_type.key_fields if name != rule_type.repeated_field}
        )
    else:
        id_noun = "ID" if rule_type.id_metavar == "ID" else rule_type.id_metavar.lower()
        id_help = f"the {id_noun} of the {rule_type.singular_name}, as shown by `mtaq {rule_type.command} list`"
        remove_parser.add_argument("ids", nargs="+", metavar=rule_type.id_metavar, help=id_help)
        summary = "show all fields of a rule; exits with 1 if the rule is not found"
        show_parser = add_command(commands, "show", lambda args: _show(args, rule_type), summary)
        show_parser.add_argument("id", metavar=rule_type.id_metavar, help=id_help)
    if rule_type.test is not None:
        add_arguments(
            add_command(commands, "test", lambda args: _run_test(args, rule_type), rule_type.test.help),
            rule_type.test.arguments,
        )


def _read_secret(path: str) -> str:
    """Read a secret from a file or standard input.

    Errors omit *path*, in case the user passed the secret itself instead of a file name.
    """
    try:
        with contextlib.nullcontext(sys.stdin.buffer) if path == "-" else Path(path).open("rb") as file:
            content = file.read(8 * MAX_SECRET_LENGTH)  # enough to tell that it is too long, in any encoding
    except OSError as error:
        raise ValueError(f"cannot read the file: {error.strerror}") from None
    return parse_secret(decode_secret(content))


def add_arguments(parser: argparse.ArgumentParser, arguments: Mapping[str, Argument]) -> None:
    """Add *arguments* to *parser*. Omitted options stay out of the namespace, so the rule's defaults apply."""
    for name, (flags, options) in arguments.items():
        parser_options = {**options, "type": make_argument_type(options["type"])} if "type" in options else options
        if flags:
            parser.add_argument(*flags, dest=name, **{"default": argparse.SUPPRESS, **parser_options})
        else:
            parser.add_argument(name, **parser_options)


def build_rules(args: argparse.Namespace, rule_type: RuleType, *, is_new: bool = True) -> list[Any]:
    """Build rules from the command line, or exit if they are invalid. See ``RuleType.build_rule`` for *is_new*."""
    values, now = vars(args), utc_now()
    repeated_values = values.get(rule_type.repeated_field)
    value_sets = (
        [{**values, rule_type.repeated_field: item} for item in dict.fromkeys(repeated_values)]
        if isinstance(repeated_values, list)
        else [values]
    )
    try:
        return [rule_type.build_rule(item, now, is_new=is_new) for item in value_sets]
    except ValueError as error:
        exit_with_usage_error(rule_type.command, error)
    except OSError as error:
        print(f"mtaq {rule_type.command}: {exits.format_os_error(error)}", file=sys.stderr)
        sys.exit(exits.status_for_os_error(error))


def _add(args: argparse.Namespace, rule_type: RuleType) -> int:
    rules = build_rules(args, rule_type)
    if "properties" in args:
        stored_rules = {rule.id: rule for rule in list_rules(args, rule_type)}
        try:
            rules = [restore_secrets(rule, stored_rules.get(rule.id)) for rule in rules]
        except ValueError as error:
            exit_with_usage_error(rule_type.command, error)
    if rule_type.kept_fields and rule_type.kept_fields[0] not in args:
        kept_values = {
            rule.id: {name: getattr(rule, name) for name in rule_type.kept_fields}
            for rule in list_rules(args, rule_type)
        }
        rules = [replace(rule, **kept_values.get(rule.id, {})) for rule in rules]
    new_rules = update_database(args, lambda database: database.put(rules, now=utc_now()))
    if args.json and rule_type.repeated_field:
        _print_rules(rules, rule_type, "", as_json=True)
        return exits.OK
    for rule in rules:
        if args.json:
            return _print_details(rule_to_json(rule), as_json=True)
        is_new = rule in new_rules
        confirmation = f"{'added' if is_new else 'replaced'} {rule_type.singular_name} {rule.id}"
        print(confirmation if rule_type.format_added is None else rule_type.format_added(rule, is_new))
    return exits.OK


def list_rules(args: argparse.Namespace, rule_type: RuleType) -> list[Any]:
    """Return the unexpired rules of a type in display order."""
    now = utc_now()
    rules = query_database(args, lambda database: database.list_rules(rule_type.name))
    return sorted((rule for rule in rules if not rule.is_expired(now)), key=rule_type.sort_key)


def _list(args: argparse.Namespace, rule_type: RuleType) -> int:
    _print_rules(list_rules(args, rule_type), rule_type, rule_type.empty_text, as_json=args.json)
    return exits.OK


def _print_rules(items: Sequence[Any], rule_type: RuleType, empty_text: str, *, as_json: bool) -> None:
    """Print a list of rules (or ready-made table rows) in JSON or table format."""
    if as_json and items and isinstance(items[0], Rule) and not rule_type.repeated_field:
        print(json.dumps([rule_to_json(rule) for rule in items], indent=2))
    else:
        rows = [_build_table_row(item, rule_type) if isinstance(item, Rule) else item for item in items]
        print_rows(rows, as_json=as_json, empty_text=empty_text)


def _build_table_row(rule: Rule, rule_type: RuleType) -> Row:
    row = rule_type.row(rule)
    return (
        row if rule_type.repeated_field else {"id": rule.id, **row, "expires": rule.expires_at, "reason": rule.reason}
    )


def _show(args: argparse.Namespace, rule_type: RuleType) -> int:
    rule = find_rule(args, rule_type)
    return exits.FAILURE if rule is None else _print_details(rule_to_json(rule), as_json=args.json)


def find_rule(args: argparse.Namespace, rule_type: RuleType) -> Any:
    """Return the rule whose ID was given on the command line, or print an error and return ``None``."""
    [id] = _resolve_ids(args, rule_type, [args.id])
    rule = next((rule for rule in list_rules(args, rule_type) if rule.id == id), None)
    if rule is None:
        print(f"mtaq: there is no {rule_type.singular_name} {args.id}", file=sys.stderr)
    return rule


def _resolve_ids(args: argparse.Namespace, rule_type: RuleType, texts: Sequence[str]) -> list[str]:
    """Convert arguments that are rule names to rule IDs. An argument that matches an existing ID is left as is."""
    rules = list_rules(args, rule_type) if rule_type.name_field else []
    ids = {getattr(rule, rule_type.name_field): rule.id for rule in rules} | {rule.id: rule.id for rule in rules}
    return [ids.get(text, text) for text in texts]


def _print_details(details: Mapping[str, Any], *, as_json: bool) -> int:
    if as_json:
        print(json.dumps(details, indent=2))
    else:
        for name, value in details.items():
            print(f"{name}: {value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)}")
    return exits.OK


def _remove(args: argparse.Namespace, rule_type: RuleType) -> int:
    if rule_type.repeated_field:
        names = {
            rule.id: getattr(rule, rule_type.repeated_field) for rule in build_rules(args, rule_type, is_new=False)
        }
    else:
        names = {id: f"{rule_type.singular_name} {id}" for id in _resolve_ids(args, rule_type, args.ids)}
    return remove_rules(args, rule_type, names)


def remove_rules(args: argparse.Namespace, rule_type: RuleType, names: Mapping[str, str]) -> int:
    """Remove rules, print the outcome and return the exit status. *names* maps rule IDs to display names."""
    removed_ids = update_database(args, lambda database: database.remove(rule_type.name, names, now=utc_now()))
    missing_names = [name for id, name in names.items() if id not in removed_ids]
    return print_removed(
        [names[id] if rule_type.repeated_field else id for id in removed_ids],
        missing_names,
        action="removed",
        as_json=args.json,
    )


def _run_test(args: argparse.Namespace, rule_type: RuleType) -> int:
    assert rule_type.test is not None, "the test command is only registered for types that define it"
    settings = load_or_exit(args)
    _, rules_by_type = read_database(settings, lambda database: database.read())
    values = vars(args) | {"recipient_delimiter": settings.reception.smtp_recipient_delimiter}
    result = rule_type.test.run(build_live_rules(rules_by_type, utc_now), values)
    if isinstance(result, Mapping) and (result or args.json):
        _print_details(result, as_json=args.json)
    else:
        _print_rules(list(result), rule_type, rule_type.test.empty_text or rule_type.empty_text, as_json=args.json)
    return exits.FAILURE if rule_type.test.is_failure(result) else exits.OK


def rule_to_json(rule: Rule) -> dict[str, Any]:
    """Return a rule as JSON output, without secrets. The ID comes first and the common fields last."""
    data = {name: value for name, value in to_json(rule.masked(), complete=True).items() if name not in _SECRET_FIELDS}
    common_fields = {rule_field.name: data.pop(rule_field.name) for rule_field in fields(Rule)}
    # Property names are user-defined and must not be renamed.
    properties = {"properties": mask_properties(data.pop("properties"))} if "properties" in data else {}
    return hyphenate_keys({"id": common_fields.pop("id")} | data | common_fields) | properties


def hyphenate_keys(data: dict[str, Any]) -> dict[str, Any]:
    """Convert field names to their hyphenated JSON names, recursively."""
    return {
        _JSON_NAMES.get(name, name.replace("_", "-")): hyphenate_keys(value) if isinstance(value, dict) else value
        for name, value in data.items()
    }
