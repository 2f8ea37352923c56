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

from mtaq.console.answers import EntryRow
from mtaq.model.masking import MASK, mask_properties
from mtaq.state.entry import Argument, Entry, Kind, Test, arguments_of
from mtaq.state.values import parse_ip, parse_property

SENTENCES = {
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
_find_fields = re.compile(r"\{(\w+)(?:\|([^}]*))?\}").split
_WIDE = frozenset({"reason", "comment", "hosts", "members", "properties"})


class Blank(NamedTuple):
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
    before: str
    shown: str
    help: str
    choices: Sequence[str] = ()
    is_flag: bool = False
    is_wide: bool = False
    is_required: bool = False


def arguments(kind: Kind) -> dict[str, Argument]:
    """Return all arguments of a rule type, by name."""
    said = arguments_of(kind.entry)
    about = {name: said.pop(name) for name in arguments_of(Entry)}
    return said | dict(kind.arguments) | {name: each for name, each in about.items() if name not in kind.without}


def fields(kind: Kind) -> tuple[list[Blank], list[Blank]]:
    """Return the main and the advanced form fields of a rule type."""
    return fields_of(kind.name, arguments(kind))


def fields_of(name: str, typed: Mapping[str, Argument]) -> tuple[list[Blank], list[Blank]]:
    """Return the fields in the template *name*, and the remaining fields of *specs*."""
    before, *rest = _find_fields(SENTENCES.get(name, ""))
    sentence, told = [], set()
    for name, shown, after in zip(rest[::3], rest[1::3], rest[2::3], strict=True):
        told |= {"from": set(_FROM), "to": set(_TO)}.get(name, {name})
        sentence.append(_field(name, typed.get(name), before.strip(" "), shown or ""))
        before = after
    others = [_field(name, typed[name], name.replace("_", " "), "") for name in typed if name not in told]
    return (sentence, others) if sentence else (others, [])


_ASKED = {
    "source": ("From", "any source IP"),
    "pools": ("in the pools", "none"),
    "domain": ("to the domain", "example.com"),
    "site": ("with the MX host", "any"),
    "text": ("Reply text", "try again later"),
    "code": ("with code", "421"),
    "status": ("and enhanced code", "4.7.0"),
    "addresses": ("Addresses", "ann@example.com"),
}


def questions(test: Test) -> list[Blank]:
    """Return the fields of a rule type's test form."""
    return [_field(name, each, *_ASKED.get(name, (name, ""))) for name, each in test.arguments.items()]


def _field(name: str, argument: Argument | None, before: str, shown: str) -> Blank:
    if argument is None:
        help = "a source IP or pool name" if name == "from" else "a recipient domain or MX host"
        return Blank(name, before, shown, help)
    how = argument.how
    return Blank(
        name,
        before,
        shown,
        how["help"],
        tuple(map(str, how.get("choices", ()))),
        how.get("action") == "store_true",
        name in _WIDE,
        not argument.flags or bool(how.get("required")),
    )


class Typed(NamedTuple):
    """The result of parsing a form.

    Attributes:
        values: Parsed values by argument, for ``RuleType.build_rule``.
        texts: The raw input by argument, for the equivalent command.
        errors: Error messages by field.
    """

    values: dict[str, Any]
    texts: dict[str, str | list[str]]
    mistakes: dict[str, str]


def read(kind: Kind, form: Mapping[str, str]) -> Typed:
    """Parse a rule editor's form. Empty fields count as omitted."""
    given = {name: text.strip() for name, text in form.items() if text.strip()}
    ends = {name: field for field, names in (("from", _FROM), ("to", _TO)) if field in given for name in names}
    if place := given.pop("from", ""):
        given["source" if _is_ip(place) else "pool"] = place
    if destination := given.pop("to", ""):
        given["site" if form.get("to_what") == "site" else "domain"] = destination
    found = read_arguments(arguments(kind), given, kind.each)
    return found._replace(mistakes={ends.get(name, name): text for name, text in found.mistakes.items()})


def read_arguments(wanted: Mapping[str, Argument], given: Mapping[str, str], each: str = "") -> Typed:
    """Parse *inputs* according to *specs*. *single_field* takes one value, although the CLI accepts several."""
    found = Typed({}, {}, {})
    for name, argument in wanted.items():
        if name in given:
            try:
                _take(found, name, argument, given[name], is_one=name == each)
            except ValueError as error:
                found.mistakes[name] = f"{str(error)[0].upper()}{str(error)[1:]}."
        elif "choices" in argument.how and not argument.flags:
            found.mistakes[name] = f"Expected one of {', '.join(map(str, argument.how['choices']))}."
        elif not argument.flags or argument.how.get("required"):
            found.mistakes[name] = f"Expected {argument.how['help']}."
        elif "default" in argument.how:
            found.values[name] = argument.how["default"]
    return found


def _take(found: Typed, name: str, argument: Argument, text: str, *, is_one: bool) -> None:
    how = argument.how
    if how.get("action") == "store_true":
        found.values[name], found.texts[name] = True, ""
    elif "choices" in how:
        if text not in map(str, how["choices"]):
            raise ValueError(f"{text!r} is not one of {', '.join(map(str, how['choices']))}")
        found.values[name] = found.texts[name] = text
    elif how.get("action") == "append" or (how.get("nargs") == "+" and not is_one):
        parts = text.split("\n") if how.get("action") == "append" else text.replace(",", " ").split()
        parts = [part.strip() for part in parts if part.strip()]
        found.values[name], found.texts[name] = [how.get("type", str)(part) for part in parts], parts
    elif "type" in how:
        found.values[name], found.texts[name] = how["type"](text), text
    else:  # on the command line, the null sender is an empty string
        found.values[name] = found.texts[name] = "" if text == "<>" else text


def _is_ip(text: str) -> bool:
    try:
        return bool(parse_ip(text))
    except ValueError:
        return False


def command(kind: Kind, texts: Mapping[str, str | list[str]]) -> str:
    """Return the CLI command that adds the same rule."""
    options, places = [], []
    for name, argument in arguments(kind).items():
        if name not in texts:
            continue
        text = texts[name]
        values = text if isinstance(text, list) else [text]
        parts = [shlex.quote(_mask_assignment(value) if name == "properties" else value) for value in values]
        if not argument.flags:
            places += parts
        elif argument.how.get("action") == "store_true":
            options.append(argument.flags[0])
        else:
            options += [f"{argument.flags[0]} {part}" for part in parts]
    return " ".join(["mtaq", kind.verb, kind.add, *places, *options])


def _mask_assignment(text: str) -> str:
    """Mask the credentials in a ``--set`` argument."""
    try:
        name, value = parse_property(text)
    except ValueError:
        return MASK
    masked = mask_properties({name: value})[name]
    return text if masked == value else f"{name}={json.dumps(masked)}"


def texts_of(kind: Kind, row: EntryRow) -> dict[str, str]:
    """Return the form values for editing an existing rule."""
    found = {}
    for name, argument in arguments(kind).items():
        value = row.values.get(name, row.cells.get(name) if name in kind.arguments and name != "to" else None)
        if value is not None and value is not False:
            found[name] = _text(value, "\n" if argument.how.get("action") == "append" else " ")
    if "all" in kind.arguments and found.keys() <= {"reason", "expires_at"}:  # a rule without conditions
        found["all"] = "on"
    if "site" in found:
        found["to_what"] = "site"
    shown = {field.name for field in fields(kind)[0]}
    for field, names in (("from", _FROM), ("to", _TO)):
        for name in names:
            if name in found and field in shown:
                found[field] = found.pop(name)
    return found


def _text(value: Any, between: str) -> str:
    """Format a value for a form field, joining list items with *separator*."""
    if value is True:
        return "on"
    if isinstance(value, Mapping):
        return "\n".join(f"{name}={'' if each is None else json.dumps(each)}" for name, each in value.items())
    if isinstance(value, Sequence) and not isinstance(value, str):
        return ("," if value and isinstance(value[0], int) else between).join(map(_item, value))
    return "<>" if value == "" else str(value)


def _item(value: Any) -> str:
    """Format a list item: a tag, number, pool member or host."""
    if not isinstance(value, Mapping):
        return str(value)
    if "ip" in value:
        return f"{value['ip']}={value.get('weight', 1)}"
    host, port = value["host"], value.get("port")
    return host if port is None else f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def sentence(said: object) -> str:
    """Turn a CLI error into a sentence, replacing ``--options`` with quoted field names."""
    text = _find_options(r"“\1”", str(said))
    return f"{text[0].upper()}{text[1:]}."


_find_options = re.compile(r"--([a-z][a-z-]*)").sub
