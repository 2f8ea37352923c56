"""Rule editor forms, laid out as sentences with inline fields.

The fields and their parsers come from the ``add`` command, so the console and the CLI accept the same input and give
the same errors. Rule types without a template get a plain list of fields.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from mtaq.console.schemas import EntryRow
from mtaq.model.masking import MASK, mask_properties
from mtaq.state.rule import Argument, Rule, RuleTestCommand, RuleType, declared_arguments
from mtaq.state.values import parse_ip, parse_property

FORM_LAYOUTS = {
    "throttles": (
        "From source IP or pool {from|any} to {to|any destination} max. connections {connections|unlimited} "
        "messages per minute {messages_per_minute|unlimited} shared across {together|none} expires "
        "{expires_at|never} reason {reason}"
    ),
    "warm_ups": (
        "From source IP or pool {from|192.0.2.10} to {to|any destination} daily caps {steps|50,100,200} starting "
        "{starts_on|today} expires {expires_at|never} reason {reason}"
    ),
    "pauses": (
        "Pause all mail {all} or only from source IP or pool {from|any} to {to|any destination} with tag "
        "{tag|any} and sender domain {sender_domain|any} expires {expires_at|never} reason {reason}"
    ),
    "flood_patterns": (
        "When source IP or pool {from|any} gets a reply from {to|any destination} with code {code|any} and text "
        "{text|any} pause for {pause_s|0} then limit messages per minute to {messages_per_minute|unlimited} for "
        "{limits_s|0} reason {reason}"
    ),
    "response_patterns": (
        "When {to|any destination} replies with code {code|any} and text {text|any} action {action|default} retry "
        "delay {delay_s|default} reason {reason}"
    ),
    "rewrite_rules": (
        "For mail to {recipient|any recipient} from {envelope|any sender} with tag {tag|any} set recipient "
        "{new_recipient|unchanged} sender {new_envelope|unchanged} and properties {properties|unchanged} reason "
        "{reason}"
    ),
    "suppressions": (
        "Suppress mail to {pattern|ann@example.com} from sender domain {sender_domain|any} with tag {tag|any} "
        "expires {expires_at|never} reason {reason}"
    ),
    "forced_errors": (
        "Fail mail to {pattern|ann@example.com} with code {code|550} status {status|5.0.0} text {text|refused by "
        "the operator} expires {expires_at|never} reason {reason}"
    ),
    "sources": "Source IP {ip|192.0.2.10} uses the EHLO name {ehlo_name|mail.example.com}",
    "pools": (
        "Pool {name|bulk} sends from {members|192.0.2.10 192.0.2.11=3} expires {expires_at|never} reason {reason}"
    ),
    "tls_levels": "Connections to {to|any destination} use TLS level {level} expires {expires_at|never} reason "
    "{reason}",
    "dns_overrides": (
        "Deliver mail for {domain|example.com} to {hosts|mail.example.com [2001:db8::1]:2525} expires "
        "{expires_at|never} reason {reason}"
    ),
    "blocks": "Block connections from {network|192.0.2.0/24} expires {expires_at|never} reason {reason}",
    "local_addresses": "Accept local mail for {pattern|*@example.com} comment {comment|optional}",
}
"""The form layout of each rule type, with ``{field|placeholder}`` slots. ``from`` and ``to`` set the scope."""

_FROM, _TO = ("source", "pool"), ("domain", "site")
_split_layout = re.compile(r"\{(\w+)(?:\|([^}]*))?\}").split
_WIDE_FIELDS = frozenset({"reason", "comment", "hosts", "members", "properties"})


class FormField(NamedTuple):
    """An input field of a rule form.

    Attributes:
        name: The argument name. ``from`` covers source and pool; ``to`` covers domain and site.
        label: The text in front of the field.
        placeholder: The text shown in an empty field.
        help: The tooltip and accessible description.
        choices: The allowed values; empty for free text.
        is_flag: Whether the field is a checkbox.
        is_wide: Whether the field takes a full line.
        is_required: Whether a value is required.
    """

    name: str
    label: str
    placeholder: str
    help: str
    choices: Sequence[str] = ()
    is_flag: bool = False
    is_wide: bool = False
    is_required: bool = False


def rule_arguments(rule_type: RuleType) -> dict[str, Argument]:
    """Return all arguments of a rule type, by name."""
    specs = declared_arguments(rule_type.rule_class)
    common = {name: specs.pop(name) for name in declared_arguments(Rule)}
    return (
        specs
        | dict(rule_type.arguments)
        | {name: each for name, each in common.items() if name not in rule_type.exclude}
    )


def form_fields(rule_type: RuleType) -> tuple[list[FormField], list[FormField]]:
    """Return the main and the advanced form fields of a rule type."""
    return layout_fields(rule_type.name, rule_arguments(rule_type))


def layout_fields(name: str, specs: Mapping[str, Argument]) -> tuple[list[FormField], list[FormField]]:
    """Return the fields in the template *name*, and the remaining fields of *specs*."""
    label, *rest = _split_layout(FORM_LAYOUTS.get(name, ""))
    main_fields, placed = [], set()
    for name, placeholder, next_label in zip(rest[::3], rest[1::3], rest[2::3], strict=True):
        placed |= {"from": set(_FROM), "to": set(_TO)}.get(name, {name})
        main_fields.append(_build_field(name, specs.get(name), label.strip(" "), placeholder or ""))
        label = next_label
    advanced_fields = [
        _build_field(name, specs[name], name.replace("_", " "), "") for name in specs if name not in placed
    ]
    return (main_fields, advanced_fields) if main_fields else (advanced_fields, [])


_TEST_LABELS = {
    "source": ("From", "any source IP"),
    "pools": ("in the pools", "none"),
    "domain": ("to the domain", "example.com"),
    "site": ("with the MX host", "any"),
    "text": ("Reply text", "try again later"),
    "code": ("with code", "421"),
    "status": ("and enhanced code", "4.7.0"),
    "addresses": ("Addresses", "ann@example.com"),
}


def build_test_fields(test: RuleTestCommand) -> list[FormField]:
    """Return the fields of a rule type's test form."""
    return [_build_field(name, each, *_TEST_LABELS.get(name, (name, ""))) for name, each in test.arguments.items()]


def _build_field(name: str, argument: Argument | None, label: str, placeholder: str) -> FormField:
    if argument is None:
        help = "a source IP or pool name" if name == "from" else "a recipient domain or MX host"
        return FormField(name, label, placeholder, help)
    options = argument.options
    return FormField(
        name,
        label,
        placeholder,
        options["help"],
        tuple(map(str, options.get("choices", ()))),
        options.get("action") == "store_true",
        name in _WIDE_FIELDS,
        not argument.flags or bool(options.get("required")),
    )


class ParsedForm(NamedTuple):
    """The result of parsing a form.

    Attributes:
        values: Parsed values by argument, for ``RuleType.build_rule``.
        texts: The raw input by argument, for the equivalent command.
        errors: Error messages by field.
    """

    values: dict[str, Any]
    texts: dict[str, str | list[str]]
    errors: dict[str, str]


def parse_rule_form(rule_type: RuleType, form: Mapping[str, str]) -> ParsedForm:
    """Parse a rule editor's form. Empty fields count as omitted."""
    inputs = {name: text.strip() for name, text in form.items() if text.strip()}
    field_by_argument = {
        name: field for field, names in (("from", _FROM), ("to", _TO)) if field in inputs for name in names
    }
    if source := inputs.pop("from", ""):
        inputs["source" if _is_ip(source) else "pool"] = source
    if destination := inputs.pop("to", ""):
        inputs["site" if form.get("to_what") == "site" else "domain"] = destination
    parsed = parse_arguments(rule_arguments(rule_type), inputs, rule_type.repeated_field)
    return parsed._replace(errors={field_by_argument.get(name, name): text for name, text in parsed.errors.items()})


def parse_arguments(specs: Mapping[str, Argument], inputs: Mapping[str, str], single_field: str = "") -> ParsedForm:
    """Parse *inputs* according to *specs*. *single_field* takes one value, although the CLI accepts several."""
    parsed = ParsedForm({}, {}, {})
    for name, argument in specs.items():
        if name in inputs:
            try:
                _parse_argument(parsed, name, argument, inputs[name], is_single=name == single_field)
            except ValueError as error:
                parsed.errors[name] = f"{str(error)[0].upper()}{str(error)[1:]}."
        elif "choices" in argument.options and not argument.flags:
            parsed.errors[name] = f"Expected one of {', '.join(map(str, argument.options['choices']))}."
        elif not argument.flags or argument.options.get("required"):
            parsed.errors[name] = f"Expected {argument.options['help']}."
        elif "default" in argument.options:
            parsed.values[name] = argument.options["default"]
    return parsed


def _parse_argument(parsed: ParsedForm, name: str, argument: Argument, text: str, *, is_single: bool) -> None:
    options = argument.options
    if options.get("action") == "store_true":
        parsed.values[name], parsed.texts[name] = True, ""
    elif "choices" in options:
        if text not in map(str, options["choices"]):
            raise ValueError(f"{text!r} is not one of {', '.join(map(str, options['choices']))}")
        parsed.values[name] = parsed.texts[name] = text
    elif options.get("action") == "append" or (options.get("nargs") == "+" and not is_single):
        parts = text.split("\n") if options.get("action") == "append" else text.replace(",", " ").split()
        parts = [part.strip() for part in parts if part.strip()]
        parsed.values[name], parsed.texts[name] = [options.get("type", str)(part) for part in parts], parts
    elif "type" in options:
        parsed.values[name], parsed.texts[name] = options["type"](text), text
    else:  # on the command line, the null sender is an empty string
        parsed.values[name] = parsed.texts[name] = "" if text == "<>" else text


def _is_ip(text: str) -> bool:
    try:
        return bool(parse_ip(text))
    except ValueError:
        return False


def format_command(rule_type: RuleType, texts: Mapping[str, str | list[str]]) -> str:
    """Return the CLI command that adds the same rule."""
    options, positionals = [], []
    for name, argument in rule_arguments(rule_type).items():
        if name not in texts:
            continue
        text = texts[name]
        values = text if isinstance(text, list) else [text]
        parts = [shlex.quote(_mask_assignment(value) if name == "properties" else value) for value in values]
        if not argument.flags:
            positionals += parts
        elif argument.options.get("action") == "store_true":
            options.append(argument.flags[0])
        else:
            options += [f"{argument.flags[0]} {part}" for part in parts]
    return " ".join(["mtaq", rule_type.command, rule_type.add_command, *positionals, *options])


def _mask_assignment(text: str) -> str:
    """Mask the credentials in a ``--set`` argument."""
    try:
        name, value = parse_property(text)
    except ValueError:
        return MASK
    masked = mask_properties({name: value})[name]
    return text if masked == value else f"{name}={json.dumps(masked)}"


def form_values(rule_type: RuleType, row: EntryRow) -> dict[str, str]:
    """Return the form values for editing an existing rule."""
    values = {}
    for name, argument in rule_arguments(rule_type).items():
        value = row.values.get(name, row.cells.get(name) if name in rule_type.arguments and name != "to" else None)
        if value is not None and value is not False:
            values[name] = _format_value(value, "\n" if argument.options.get("action") == "append" else " ")
    if "all" in rule_type.arguments and values.keys() <= {"reason", "expires_at"}:  # a rule without conditions
        values["all"] = "on"
    if "site" in values:
        values["to_what"] = "site"
    visible = {field.name for field in form_fields(rule_type)[0]}
    for field, names in (("from", _FROM), ("to", _TO)):
        for name in names:
            if name in values and field in visible:
                values[field] = values.pop(name)
    return values


def _format_value(value: Any, separator: str) -> str:
    """Format a value for a form field, joining list items with *separator*."""
    if value is True:
        return "on"
    if isinstance(value, Mapping):
        return "\n".join(f"{name}={'' if each is None else json.dumps(each)}" for name, each in value.items())
    if isinstance(value, Sequence) and not isinstance(value, str):
        return ("," if value and isinstance(value[0], int) else separator).join(map(_format_item, value))
    return "<>" if value == "" else str(value)


def _format_item(value: Any) -> str:
    """Format a list item: a tag, number, pool member or host."""
    if not isinstance(value, Mapping):
        return str(value)
    if "ip" in value:
        return f"{value['ip']}={value.get('weight', 1)}"
    host, port = value["host"], value.get("port")
    return host if port is None else f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def format_error(error: object) -> str:
    """Turn a CLI error into a sentence, replacing ``--options`` with quoted field names."""
    text = _replace_options(r"“\1”", str(error))
    return f"{text[0].upper()}{text[1:]}."


_replace_options = re.compile(r"--([a-z][a-z-]*)").sub
