"""Operators' entries as sentences with fields in them, for every kind.

The fields are the arguments of the verb ``add``, with their parsers, so the console takes what the command line takes
and says the same of a mistake. A kind without a sentence here has its fields listed by name.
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
        "From {from|any address} to {to|everywhere} at most {connections|any number of} connections at once"
        " and {messages_per_minute|any number of} messages a minute,"
        " counting together {together|nothing} until {expires_at|removed} because {reason}"
    ),
    "warm_ups": (
        "From {from|192.0.2.10} to {to|everywhere} send {steps|50,100,200} messages on the first day, the second, …"
        " beginning on {starts_on|today}, until {expires_at|removed} because {reason}"
    ),
    "pauses": (
        "Stop all mail {all} or only mail from {from|any address} to {to|anywhere} with tag {tag|any}"
        " and sender's domain {sender_domain|any} until {expires_at|resumed} because {reason}"
    ),
    "flood_patterns": (
        "When {from|any address} hears from {to|anywhere} a reply with code {code|any} and text {text|any},"
        " pause it for {pause_s|0}, then allow {messages_per_minute|any number of} messages a minute"
        " for {limits_s|0} because {reason}"
    ),
    "response_patterns": (
        "When {to|anybody} answers with code {code|any} and text {text|any}, then {action|leave it}"
        " after {delay_s|the usual wait} because {reason}"
    ),
    "rewrite_rules": (
        "Mail to {recipient|anybody} from {envelope|anybody} with tag {tag|any} goes to {new_recipient|the same}"
        " with sender {new_envelope|the same} and properties {properties|the same} because {reason}"
    ),
    "suppressions": (
        "Send nothing to {pattern|ann@example.com} from {sender_domain|anybody} with tag {tag|any}"
        " until {expires_at|removed} because {reason}"
    ),
    "forced_errors": (
        "Answer for {pattern|ann@example.com} with {code|550} {status|5.0.0} {text|refused by the operator}"
        " until {expires_at|removed} because {reason}"
    ),
    "sources": "The address {ip|192.0.2.10} calls itself {ehlo_name|mail.example.com}",
    "pools": (
        "The pool {name|bulk} sends from {members|192.0.2.10 192.0.2.11=3} until {expires_at|removed} because {reason}"
    ),
    "tls_levels": "Connections to {to|everywhere} are encrypted: {level}, until {expires_at|removed} because {reason}",
    "dns_overrides": (
        "Mail for {domain|example.com} goes to {hosts|mail.example.com [2001:db8::1]:2525}"
        " until {expires_at|removed} because {reason}"
    ),
    "blocks": "Let nobody in from {network|192.0.2.0/24} until {expires_at|removed} because {reason}",
    "local_addresses": "Mail to {pattern|*@example.com} is our own: {comment|a note}",
}
"""Kind → text with ``{field|what stands there while it is empty}``. ``from`` and ``to`` stand for the scope."""

_FROM, _TO = ("source", "pool"), ("domain", "site")
_find_fields = re.compile(r"\{(\w+)(?:\|([^}]*))?\}").split
_WIDE = frozenset({"reason", "comment", "hosts", "members", "properties"})


class Blank(NamedTuple):
    """One place in a sentence where something is typed.

    Attributes:
        name: Of the argument; ``from`` and ``to`` for two each.
        before: The words before it.
        shown: What stands there while it is empty.
        help: What it means, for screen readers and on hover.
        choices: What can be chosen; none where anything can be typed.
        is_flag: Is it on or off?
        is_wide: Does it take a line of its own?
        is_required: Must something be typed?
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
    """Return all that can be typed for an entry of *kind*, by name."""
    said = arguments_of(kind.entry)
    about = {name: said.pop(name) for name in arguments_of(Entry)}
    return said | dict(kind.arguments) | {name: each for name, each in about.items() if name not in kind.without}


def fields(kind: Kind) -> tuple[list[Blank], list[Blank]]:
    """Return the fields of the sentence about an entry of *kind*, and those that are seldom needed."""
    return fields_of(kind.name, arguments(kind))


def fields_of(name: str, typed: Mapping[str, Argument]) -> tuple[list[Blank], list[Blank]]:
    """Return the fields of the sentence called *name*, and those of *typed* that it does not have."""
    before, *rest = _find_fields(SENTENCES.get(name, ""))
    sentence, told = [], set()
    for name, shown, after in zip(rest[::3], rest[1::3], rest[2::3], strict=True):
        told |= {"from": set(_FROM), "to": set(_TO)}.get(name, {name})
        sentence.append(_field(name, typed.get(name), before.strip(" "), shown or ""))
        before = after
    others = [_field(name, typed[name], name.replace("_", " "), "") for name in typed if name not in told]
    return (sentence, others) if sentence else (others, [])


_ASKED = {
    "source": ("From", "any address"),
    "pools": ("in the pools", "none"),
    "domain": ("to the domain", "example.com"),
    "site": ("with the mail host", "any"),
    "text": ("A reply that says", "try again later"),
    "code": ("with code", "421"),
    "status": ("and enhanced code", "4.7.0"),
    "addresses": ("The addresses", "ann@example.com"),
}


def questions(test: Test) -> list[Blank]:
    """Return what a tester asks for."""
    return [_field(name, each, *_ASKED.get(name, (name, ""))) for name, each in test.arguments.items()]


def _field(name: str, argument: Argument | None, before: str, shown: str) -> Blank:
    if argument is None:
        help = "an address of this host, or the name of a pool" if name == "from" else "a domain, or a site's mail host"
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
    """What was typed, read.

    Attributes:
        values: Argument → value, for ``Kind.make``.
        texts: Argument → text, for the command line.
        mistakes: Blank → what is wrong and what is expected.
    """

    values: dict[str, Any]
    texts: dict[str, str | list[str]]
    mistakes: dict[str, str]


def read(kind: Kind, form: Mapping[str, str]) -> Typed:
    """Read the fields of an editor; empty ones are not typed."""
    given = {name: text.strip() for name, text in form.items() if text.strip()}
    ends = {name: field for field, names in (("from", _FROM), ("to", _TO)) if field in given for name in names}
    if place := given.pop("from", ""):
        given["source" if _is_ip(place) else "pool"] = place
    if destination := given.pop("to", ""):
        given["site" if form.get("to_what") == "site" else "domain"] = destination
    found = read_arguments(arguments(kind), given, kind.each)
    return found._replace(mistakes={ends.get(name, name): text for name, text in found.mistakes.items()})


def read_arguments(wanted: Mapping[str, Argument], given: Mapping[str, str], each: str = "") -> Typed:
    """Read what was typed for *wanted*; of *each* there is one, though the verb takes several."""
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
            raise ValueError(f"{text!r} is none of {', '.join(map(str, how['choices']))}")
        found.values[name] = found.texts[name] = text
    elif how.get("action") == "append" or (how.get("nargs") == "+" and not is_one):
        parts = text.split("\n") if how.get("action") == "append" else text.replace(",", " ").split()
        parts = [part.strip() for part in parts if part.strip()]
        found.values[name], found.texts[name] = [how.get("type", str)(part) for part in parts], parts
    elif "type" in how:
        found.values[name], found.texts[name] = how["type"](text), text
    else:  # the null reverse-path, which the command line has as an empty text
        found.values[name] = found.texts[name] = "" if text == "<>" else text


def _is_ip(text: str) -> bool:
    try:
        return bool(parse_ip(text))
    except ValueError:
        return False


def command(kind: Kind, texts: Mapping[str, str | list[str]]) -> str:
    """Return the command that adds the same entry."""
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
    """Return what would be typed for an entry: field → text."""
    found = {}
    for name, argument in arguments(kind).items():
        value = row.values.get(name, row.cells.get(name) if name in kind.arguments and name != "to" else None)
        if value is not None and value is not False:
            found[name] = _text(value, "\n" if argument.how.get("action") == "append" else " ")
    if "all" in kind.arguments and found.keys() <= {"reason", "expires_at"}:  # an entry without conditions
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
    """Return a value as it is typed, several things with *between* between them."""
    if value is True:
        return "on"
    if isinstance(value, Mapping):
        return "\n".join(f"{name}={'' if each is None else json.dumps(each)}" for name, each in value.items())
    if isinstance(value, Sequence) and not isinstance(value, str):
        return ("," if value and isinstance(value[0], int) else between).join(map(_item, value))
    return "<>" if value == "" else str(value)


def _item(value: Any) -> str:
    """Return one of several things: a tag, a number, a pool's member, a mail host."""
    if not isinstance(value, Mapping):
        return str(value)
    if "ip" in value:
        return f"{value['ip']}={value.get('weight', 1)}"
    host, port = value["host"], value.get("port")
    return host if port is None else f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def sentence(said: object) -> str:
    """Return what the command line says as a sentence, its options as names of fields."""
    text = _find_options(r"“\1”", str(said))
    return f"{text[0].upper()}{text[1:]}."


_find_options = re.compile(r"--([a-z][a-z-]*)").sub
