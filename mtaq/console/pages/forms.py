"""Build and parse the rule forms.

The fields and their parsers come from the ``add`` command, so the console and the CLI accept the same input and give
the same errors. Their labels are in ``form_layouts``.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from mtaq.config.providers import load_smarthost_providers
from mtaq.console.pages.form_layouts import FORM_LAYOUTS, TEST_LABELS, FieldLabel, FormLayout
from mtaq.console.problems import FieldError
from mtaq.console.schemas.rules import RuleRow
from mtaq.model.ip import is_ip
from mtaq.model.masking import MASK, mask_properties
from mtaq.rules.rule import Argument, RuleTestCommand, RuleType, get_rule_arguments, secret_fields
from mtaq.rules.values import parse_property

_SCOPE_FIELDS = {"from": ("source", "pool"), "to": ("domain", "site")}
"""The form fields that set one of two arguments, such as ``from`` for either a source IP or a pool."""
_SCOPE_HELP = {"from": "a source IP or pool name", "to": "a recipient domain or MX host; *.example.com for subdomains"}
#: The field of a warm-up's argument ``to``, whose own name is taken by the destination.
_FINAL_CAP_FIELD = "final_cap"


class FormField(NamedTuple):
    """An input field of a rule form.

    Attributes:
        name: The argument name. ``from`` covers source and pool; ``to`` covers domain and site.
        label: The field's label.
        placeholder: The text shown in an empty field.
        help: The tooltip and accessible description.
        choices: The allowed values; empty for free text.
        is_flag: Whether the field is a checkbox.
        is_wide: Whether the field takes a full row.
        is_required: Whether a value is required.
        is_multiline: Whether the field takes several values, one per line.
        is_secret: Whether the field is a password input, whose value is never sent back.
    """

    name: str
    label: str
    placeholder: str
    help: str
    choices: Sequence[str] = ()
    is_flag: bool = False
    is_wide: bool = False
    is_required: bool = False
    is_multiline: bool = False
    is_secret: bool = False


def build_form_fields(rule_type: RuleType) -> tuple[list[FormField], list[FormField]]:
    """Return the main and the advanced form fields of a rule type."""
    secrets = secret_fields(rule_type.rule_class)
    main_fields, advanced_fields = (
        [field._replace(is_secret=field.name in secrets) for field in fields]
        for fields in layout_fields(rule_type.name, get_rule_arguments(rule_type))
    )
    return main_fields, advanced_fields


def layout_fields(type_name: str, specs: Mapping[str, Argument]) -> tuple[list[FormField], list[FormField]]:
    """Arrange command-line arguments into main and advanced form fields, using the rule type's layout."""
    layout = FORM_LAYOUTS.get(type_name, FormLayout(()))
    specs = {_FINAL_CAP_FIELD if name == "to" else name: argument for name, argument in specs.items()}
    placed_names = {
        name for label in layout.main + layout.advanced for name in _SCOPE_FIELDS.get(label.name, [label.name])
    }
    advanced_labels = (*layout.advanced, *(_make_default_label(name) for name in specs if name not in placed_names))
    main_fields, advanced_fields = (
        [_build_field(label, specs) for label in labels if label.name in specs or label.name in _SCOPE_FIELDS]
        for labels in (layout.main, advanced_labels)
    )
    return (main_fields, advanced_fields) if main_fields else (advanced_fields, [])


def build_test_fields(test: RuleTestCommand) -> list[FormField]:
    """Return the fields of a rule type's test form."""
    return [_build_field(TEST_LABELS.get(name) or _make_default_label(name), test.arguments) for name in test.arguments]


def _make_default_label(name: str) -> FieldLabel:
    return FieldLabel(name, name.replace("_", " ").capitalize())


def _build_field(label: FieldLabel, specs: Mapping[str, Argument]) -> FormField:
    if label.name in _SCOPE_FIELDS:
        return FormField(label.name, label.label, label.placeholder, _SCOPE_HELP[label.name])
    argument = specs[label.name]
    options = argument.options
    choices = load_smarthost_providers() if label.name == "provider" else options.get("choices", ())
    return FormField(
        label.name,
        label.label,
        label.placeholder,
        _replace_options(r"“\1”", options["help"]),
        choices=tuple(map(str, choices)),
        is_flag=options.get("action") == "store_true",
        is_wide=label.is_wide,
        is_required=argument.is_required,
        is_multiline=options.get("action") == "append",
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

    def raise_first_error(self) -> None:
        """Raise a ``FieldError`` for the first invalid field, if there is one."""
        for field, message in self.errors.items():
            raise FieldError(field, message)


def parse_rule_form(rule_type: RuleType, form: Mapping[str, str]) -> ParsedForm:
    """Parse a rule editor's form. Empty fields count as omitted."""
    secrets = secret_fields(rule_type.rule_class)
    inputs = {name: text if name in secrets else text.strip() for name, text in form.items() if text.strip()}
    field_by_argument = {name: field for field, names in _SCOPE_FIELDS.items() if field in inputs for name in names}
    if source := inputs.pop("from", ""):
        inputs["source" if is_ip(source) else "pool"] = source
    if destination := inputs.pop("to", ""):
        inputs["site" if form.get("to_what") == "site" else "domain"] = destination
    if _FINAL_CAP_FIELD in inputs:
        inputs["to"], field_by_argument["to"] = inputs.pop(_FINAL_CAP_FIELD), _FINAL_CAP_FIELD
    parsed = parse_arguments(get_rule_arguments(rule_type), inputs, rule_type.repeated_field)
    return parsed._replace(errors={field_by_argument.get(name, name): text for name, text in parsed.errors.items()})


def parse_arguments(specs: Mapping[str, Argument], inputs: Mapping[str, str], single_field: str = "") -> ParsedForm:
    """Parse form input with the parsers of the corresponding command-line arguments.

    *single_field* names a field that takes only one value in the form, although the CLI accepts several.
    """
    parsed = ParsedForm({}, {}, {})
    for name, argument in specs.items():
        if name in inputs:
            try:
                _parse_argument(parsed, name, argument, inputs[name], is_single=name == single_field)
            except ValueError as error:
                parsed.errors[name] = f"{str(error)[0].upper()}{str(error)[1:]}."
        elif "choices" in argument.options and not argument.flags:
            parsed.errors[name] = f"Expected one of {', '.join(map(str, argument.options['choices']))}."
        elif argument.is_required:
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
    elif argument.is_list and not is_single:
        parts = text.split("\n") if options.get("action") == "append" else text.replace(",", " ").split()
        parts = [part.strip() for part in parts if part.strip()]
        parsed.values[name], parsed.texts[name] = [options.get("type", str)(part) for part in parts], parts
    elif "type" in options:
        parsed.values[name], parsed.texts[name] = options["type"](text), text
    else:  # on the command line, the null sender is an empty string
        parsed.values[name] = parsed.texts[name] = "" if text == "<>" else text


def format_command(rule_type: RuleType, texts: Mapping[str, str | list[str]]) -> str:
    """Return the CLI command that adds the same rule."""
    options, positionals = [], []
    for name, argument in get_rule_arguments(rule_type).items():
        if name not in texts:
            continue
        text = "FILE" if name in secret_fields(rule_type.rule_class) else texts[name]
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
    masked_value = mask_properties({name: value})[name]
    return text if masked_value == value else f"{name}={json.dumps(masked_value)}"


def build_form_values(rule_type: RuleType, row: RuleRow) -> dict[str, str]:
    """Return the form values for editing an existing rule."""
    values = {}
    for name, argument in get_rule_arguments(rule_type).items():
        value = row.values.get(name, row.cells.get(name) if name in rule_type.arguments and name != "to" else None)
        if value is not None and value is not False:
            values[name] = _format_value(value, "\n" if argument.options.get("action") == "append" else " ")
    if "all" in rule_type.arguments and values.keys() <= {"reason", "expires_at"}:  # a rule without conditions
        values["all"] = "on"
    if "site" in values:
        values["to_what"] = "site"
    visible_names = {field.name for fields in build_form_fields(rule_type) for field in fields}
    for field, names in _SCOPE_FIELDS.items():
        for name in names:
            if name in values and field in visible_names:
                values[field] = values.pop(name)
    return values


def _format_value(value: Any, separator: str) -> str:
    """Format a value for a form field, joining list items with *separator*."""
    if value is True:
        return "on"
    if isinstance(value, Mapping):
        return "\n".join(
            f"{name}={'' if field_value is None else json.dumps(field_value)}" for name, field_value in value.items()
        )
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
