"""The parser for sink scripts, which have one rule or setting per line.

    STAGE [CONDITION ...] [N%]: [MODIFIER, ...] ANSWER
    SETTING [at=ADDRESS]: VALUE

All errors in a script are reported together, with their line numbers. docs/guide/test-server.md describes the keywords.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from mtaq.config.values import integer
from mtaq.sink.addresses import Places
from mtaq.sink.faults import (
    GARBAGE,
    STAGES,
    Condition,
    Fault,
    Rule,
    Span,
    matches,
    parse_reply,
    parse_seconds,
)
from mtaq.sink.profile import SETTINGS, Setting, parse_setting

#: Replies of large mailbox providers by name, each as a rule for the stage at which it usually occurs.
TEXTS: dict[str, Rule] = {}
for _line in (Path(__file__).parent / "texts.txt").read_text(encoding="utf-8").splitlines():
    if _line and not _line.startswith("#"):
        _name, _stage, _text = _line.split(" ", 2)
        TEXTS[_name] = Rule(_stage.removesuffix(":"), Fault(reply=parse_reply(_text)))

_TRANSACTION = STAGES[STAGES.index("mail") :]
_WITH_RECIPIENTS = ("rcpt", "data", "content", "message", "idle")
_ACTS = ("drop", "reset", "stall", *GARBAGE)
_split_modifier = re.compile(r"(\w+)(?: +([^,]+?))? *(?:,|$) *").match
_count = integer(1, 1_000_000_000)


class ScriptError(ValueError):
    """A script is invalid. The message has one line per error."""


@dataclass(frozen=True, slots=True)
class Script:
    """A parsed script: its rules and settings, each in the order written."""

    rules: tuple[Rule, ...] = ()
    settings: tuple[Setting, ...] = ()

    def __add__(self, other: Script) -> Script:
        return Script(self.rules + other.rules, self.settings + other.settings)


def parse_script(text: str, name: str) -> Script:
    """Parse a script. *name* is the file name for error messages.

    Raises:
        ScriptError: One or more lines are invalid.
    """
    script, mistakes = Script(), []
    for number, line in enumerate(text.splitlines(), 1):
        stripped = line.strip()
        if not stripped or stripped.startswith("#"):
            continue
        try:
            script += parse_line(stripped)
        except ValueError as error:
            mistakes.append(f"{name}:{number}: {error}")
    if mistakes:
        raise ScriptError("\n".join(mistakes))
    return script


def parse_line(line: str) -> Script:
    """Parse one script line.

    Raises:
        ValueError: The line is invalid.
    """
    head, value = _split(line)
    name, *conditions = head.split()
    if name in SETTINGS:
        return Script(settings=(Setting(parse_setting(name, value), tuple(_settings_places(conditions))),))
    if name not in STAGES:
        raise ValueError(f"{name!r} is neither a stage ({', '.join(STAGES)}) nor a setting ({', '.join(SETTINGS)})")
    percent, tests = _conditions(name, conditions)
    return Script(rules=(Rule(name, _fault(name, value), tuple(tests), percent),))


def text_rule(name: str) -> Rule:
    """Return the rule for a provider reply such as ``gmail:rate``.

    Raises:
        ValueError: *name* is unknown.
    """
    if name not in TEXTS:
        raise ValueError(f"{name!r} is not one of {', '.join(TEXTS)}")
    return TEXTS[name]


def short_rules(replies: Sequence[str], drops: Sequence[str], delays: Sequence[str]) -> Iterator[str]:
    """Convert ``--reply``, ``--drop`` and ``--delay`` to script lines, one per stage.

    Raises:
        ValueError: A ``--reply`` or ``--delay`` value has no ``=``.
    """
    waits, answers = dict(map(_halves, delays)), dict(map(_halves, replies)) | dict.fromkeys(drops, "drop")
    for stage in waits | answers:
        wait = f"wait {waits[stage]}, " if stage in waits else ""
        yield f"{stage}: {wait}{answers.get(stage, 'ok')}"


def _halves(text: str) -> tuple[str, str]:
    stage, equals, value = text.partition("=")
    if not equals:
        raise ValueError(f"{text!r}: expected STAGE=VALUE")
    return stage, value


def _split(line: str) -> tuple[str, str]:
    """Split *line* at the first colon that ends a word. Colons inside a word belong to addresses."""
    match = re.match(r"(\S.*?):(?:\s+|$)", line)
    if match is None:
        raise ValueError("expected STAGE: ANSWER or SETTING: VALUE")
    return match[1], line[match.end() :].strip()


def _settings_places(words: Iterable[str]) -> Iterable[Places]:
    for word in words:
        key, equals, value = word.partition("=")
        if not equals or key != "at":
            raise ValueError(f"{word!r}: the only condition for a setting is at=IP[:PORT]")
        yield Places.parse(value)


# Conditions


def _conditions(stage: str, words: Iterable[str]) -> tuple[float | None, list[Condition]]:
    percent, tests = None, []
    for word in words:
        if word.endswith("%"):
            percent = _percent(word)
            continue
        key, equals, value = word.partition("=")
        if not equals or key not in CONDITIONS:
            raise ValueError(f"{word!r}: expected N% or one of {', '.join(f'{name}=' for name in CONDITIONS)}")
        stages, parse = CONDITIONS[key]
        if stage not in stages:
            raise ValueError(f"{word!r}: this condition is not available at {stage}, only at {', '.join(stages)}")
        tests.append(_rcpt_to(value) if (stage, key) == ("rcpt", "to") else parse(value))
    return percent, tests


def _percent(word: str) -> float:
    try:
        percent = float(word[:-1])
    except ValueError:
        percent = -1.0
    if not 0.0 <= percent <= 100.0:
        raise ValueError(f"{word!r}: expected 0% to 100%")
    return percent


def _at(text: str) -> Condition:
    places = Places.parse(text)
    return lambda scene: scene.place in places


def _client(text: str) -> Condition:
    try:
        network = ipaddress.ip_network(text)
    except ValueError as error:
        raise ValueError(f"{text!r}: expected an IP address or CIDR range") from error
    return lambda scene: ipaddress.ip_address(scene.client_ip) in network


def _helo(text: str) -> Condition:
    match = matches(f"@{text}")
    return lambda scene: match(f"@{scene.helo}")


def _from(text: str) -> Condition:
    match = matches(text)
    return lambda scene: match(scene.sender)


def _to(text: str) -> Condition:
    """Match any recipient of the transaction."""
    match = matches(text)
    return lambda scene: any(match(recipient) for recipient in scene.recipients)


def _rcpt_to(text: str) -> Condition:
    """Match only the recipient of the current RCPT command."""
    match = matches(text)
    return lambda scene: match(scene.recipients[-1])


def _tls(text: str) -> Condition:
    if text not in ("yes", "no"):
        raise ValueError(f"{text!r}: expected yes or no")
    wanted = text == "yes"
    return lambda scene: scene.secure is wanted


def _span(text: str) -> Span:
    first, dash, last = text.partition("-")
    try:
        return Span(_count(first), (_count(last) if last else None) if dash else _count(first))
    except ValueError as error:
        raise ValueError(f"{text!r}: expected a number or range such as 2, 2-5 or 2-") from error


def _message(text: str) -> Condition:
    span = _span(text)
    return lambda scene: scene.message in span


def _connection(text: str) -> Condition:
    span = _span(text)
    return lambda scene: scene.connection in span


#: For each condition keyword, the stages at which it is available and its parser.
CONDITIONS: Mapping[str, tuple[tuple[str, ...], Callable[[str], Condition]]] = {
    "at": (STAGES, _at),
    "client": (STAGES, _client),
    "connection": (STAGES, _connection),
    "tls": (STAGES, _tls),
    "helo": (STAGES[STAGES.index("starttls") :], _helo),
    "message": (_TRANSACTION, _message),
    "from": (_TRANSACTION[: _TRANSACTION.index("rset")], _from),
    "to": (_WITH_RECIPIENTS, _to),
}


# Answers


def _fault(stage: str, text: str) -> Fault:
    fields: dict[str, Any] = {}
    while (match := _split_modifier(text)) is not None and match[1] in MODIFIERS:
        stages, value = MODIFIERS[match[1]]
        if stages and stage not in stages:
            raise ValueError(f"{match[1]!r} is only valid at {', '.join(stages)}")
        fields |= value(match[2] or "")
        text = text[match.end() :]
    fields |= _answer(stage, text, bool(fields))
    if stage == "content" and fields.get("reply") and fields["reply"].is_positive:
        raise ValueError("expected a 4xx or 5xx reply at the content stage")
    return Fault(**fields)


def _answer(stage: str, text: str, has_modifier: bool) -> dict[str, Any]:
    if text in _ACTS:
        return {"act": text}
    if text in TEXTS:
        return {"reply": TEXTS[text].fault.reply}
    if text == "ok" or (not text and has_modifier):
        if stage == "idle":
            raise ValueError("expected a reply, drop or reset at the idle stage")
        return {}
    if not text[:1].isdigit():
        names = ", ".join(_ACTS)
        expected = f"a reply such as 450 4.2.0 later, ok, {names}, or a provider reply such as gmail:rate"
        raise ValueError(f"{text!r}: expected {expected}; optional modifiers: {', '.join(MODIFIERS)}")
    return {"reply": parse_reply(text)}


def _flag(name: str) -> Callable[[str], dict[str, Any]]:
    def parse(text: str) -> dict[str, Any]:
        if text:
            raise ValueError(f"{text!r}: expected no value")
        return {name: True}

    return parse


def _number(name: str) -> Callable[[str], dict[str, Any]]:
    def parse(text: str) -> dict[str, Any]:
        try:
            return {name: _count(text)}
        except ValueError as error:
            raise ValueError(f"{text!r}: expected a number of bytes") from error

    return parse


#: For each modifier keyword, the stages at which it is valid (empty for all) and its parser.
MODIFIERS: Mapping[str, tuple[tuple[str, ...], Callable[[str], dict[str, Any]]]] = {
    "wait": ((), lambda text: {"delay_s": parse_seconds(text)}),
    "pace": ((), lambda text: {"pace_s": parse_seconds(text)}),
    "close": ((), _flag("close")),
    "unasked": ((), _flag("unasked")),
    "keep": (("message",), _flag("keep")),
    "after": (("content",), _number("after_bytes")),
    "read": (("content",), _number("bytes_per_s")),
}
