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

from mtaq.cli.sink.addresses import SinkAddressRange
from mtaq.cli.sink.faults import (
    GARBAGE,
    STAGES,
    Condition,
    CountRange,
    Fault,
    FaultRule,
    make_address_matcher,
    parse_reply,
    parse_seconds,
)
from mtaq.cli.sink.profile import SETTINGS, Setting, parse_setting
from mtaq.config.values import integer

#: Replies of large mailbox providers by name, each as a rule for the stage at which it usually occurs.
PROVIDER_REPLIES: dict[str, FaultRule] = {}
for _line in (Path(__file__).parent / "texts.txt").read_text(encoding="utf-8").splitlines():
    if _line and not _line.startswith("#"):
        _name, _stage, _text = _line.split(" ", 2)
        PROVIDER_REPLIES[_name] = FaultRule(_stage.removesuffix(":"), Fault(reply=parse_reply(_text)))

_TRANSACTION_STAGES = STAGES[STAGES.index("mail") :]
_RECIPIENT_STAGES = ("rcpt", "data", "content", "message", "idle")
_ACTIONS = ("drop", "reset", "stall", *GARBAGE)
_match_modifier = re.compile(r"(\w+)(?: +([^,]+?))? *(?:,|$) *").match
_parse_count = integer(1, 1_000_000_000)


class ScriptError(ValueError):
    """A script is invalid. The message has one line per error."""


@dataclass(frozen=True, slots=True)
class Script:
    """A parsed script: its rules and settings, each in the order written."""

    rules: tuple[FaultRule, ...] = ()
    settings: tuple[Setting, ...] = ()

    def __add__(self, other: Script) -> Script:
        return Script(self.rules + other.rules, self.settings + other.settings)


def parse_script(text: str, name: str) -> Script:
    """Parse a script. *name* is the file name for error messages.

    Raises:
        ScriptError: One or more lines are invalid.
    """
    script, errors = Script(), []
    for line_number, line in enumerate(text.splitlines(), 1):
        stripped_line = line.strip()
        if not stripped_line or stripped_line.startswith("#"):
            continue
        try:
            script += parse_line(stripped_line)
        except ValueError as error:
            errors.append(f"{name}:{line_number}: {error}")
    if errors:
        raise ScriptError("\n".join(errors))
    return script


def parse_line(line: str) -> Script:
    """Parse one script line.

    Raises:
        ValueError: The line is invalid.
    """
    head, value = _split_line(line)
    name, *conditions = head.split()
    if name in SETTINGS:
        return Script(settings=(Setting(parse_setting(name, value), tuple(_parse_setting_addresses(conditions))),))
    if name not in STAGES:
        raise ValueError(f"{name!r} is neither a stage ({', '.join(STAGES)}) nor a setting ({', '.join(SETTINGS)})")
    percent, predicates = _parse_conditions(name, conditions)
    return Script(rules=(FaultRule(name, _parse_fault(name, value), tuple(predicates), percent),))


def get_provider_rule(name: str) -> FaultRule:
    """Return the rule that imitates a mailbox provider's reply, given a name such as ``gmail:rate``.

    Raises:
        ValueError: *name* is unknown.
    """
    if name not in PROVIDER_REPLIES:
        raise ValueError(f"{name!r} is not one of {', '.join(PROVIDER_REPLIES)}")
    return PROVIDER_REPLIES[name]


def expand_shorthand_options(replies: Sequence[str], drops: Sequence[str], delays: Sequence[str]) -> Iterator[str]:
    """Convert ``--reply``, ``--drop`` and ``--delay`` to script lines, one per stage.

    Raises:
        ValueError: A ``--reply`` or ``--delay`` value has no ``=``.
    """
    delay_by_stage, reply_by_stage = (
        dict(map(_split_stage_option, delays)),
        dict(map(_split_stage_option, replies)) | dict.fromkeys(drops, "drop"),
    )
    for stage in delay_by_stage | reply_by_stage:
        wait_text = f"wait {delay_by_stage[stage]}, " if stage in delay_by_stage else ""
        yield f"{stage}: {wait_text}{reply_by_stage.get(stage, 'ok')}"


def _split_stage_option(text: str) -> tuple[str, str]:
    stage, equals, value = text.partition("=")
    if not equals:
        raise ValueError(f"{text!r}: expected STAGE=VALUE")
    return stage, value


def _split_line(line: str) -> tuple[str, str]:
    """Split *line* at the first colon that ends a word. Colons inside a word belong to addresses."""
    match = re.match(r"(\S.*?):(?:\s+|$)", line)
    if match is None:
        raise ValueError("expected STAGE: ANSWER or SETTING: VALUE")
    return match[1], line[match.end() :].strip()


def _parse_setting_addresses(tokens: Iterable[str]) -> Iterable[SinkAddressRange]:
    for token in tokens:
        key, equals, value = token.partition("=")
        if not equals or key != "at":
            raise ValueError(f"{token!r}: the only condition allowed for a setting is at=IP[:PORT]")
        yield SinkAddressRange.parse(value)


# Conditions


def _parse_conditions(stage: str, tokens: Iterable[str]) -> tuple[float | None, list[Condition]]:
    percent, predicates = None, []
    for token in tokens:
        if token.endswith("%"):
            percent = _parse_percent(token)
            continue
        key, equals, value = token.partition("=")
        if not equals or key not in CONDITIONS:
            raise ValueError(f"{token!r}: expected N% or one of {', '.join(f'{name}=' for name in CONDITIONS)}")
        stages, parse = CONDITIONS[key]
        if stage not in stages:
            raise ValueError(f"{token!r}: this condition is not available at {stage}, only at {', '.join(stages)}")
        predicates.append(_parse_current_recipient_condition(value) if (stage, key) == ("rcpt", "to") else parse(value))
    return percent, predicates


def _parse_percent(token: str) -> float:
    try:
        percent = float(token[:-1])
    except ValueError:
        percent = -1.0
    if not 0.0 <= percent <= 100.0:
        raise ValueError(f"{token!r}: expected 0% to 100%")
    return percent


def _parse_listen_address_condition(text: str) -> Condition:
    addresses = SinkAddressRange.parse(text)
    return lambda context: context.address in addresses


def _parse_client_condition(text: str) -> Condition:
    try:
        network = ipaddress.ip_network(text)
    except ValueError as error:
        raise ValueError(f"{text!r}: expected an IP address or CIDR range") from error
    return lambda context: ipaddress.ip_address(context.client_ip) in network


def _parse_helo_condition(text: str) -> Condition:
    match = make_address_matcher(f"@{text}")
    return lambda context: match(f"@{context.helo}")


def _parse_from_condition(text: str) -> Condition:
    match = make_address_matcher(text)
    return lambda context: match(context.sender)


def _parse_any_recipient_condition(text: str) -> Condition:
    """Build a condition that is true if any recipient of the transaction matches the address pattern."""
    match = make_address_matcher(text)
    return lambda context: any(match(recipient) for recipient in context.recipients)


def _parse_current_recipient_condition(text: str) -> Condition:
    """Build a condition that tests only the recipient of the current RCPT command."""
    match = make_address_matcher(text)
    return lambda context: match(context.recipients[-1])


def _parse_tls_condition(text: str) -> Condition:
    if text not in ("yes", "no"):
        raise ValueError(f"{text!r}: expected yes or no")
    expect_tls = text == "yes"
    return lambda context: context.secure is expect_tls


def _parse_range(text: str) -> CountRange:
    first, dash, last = text.partition("-")
    try:
        return CountRange(_parse_count(first), (_parse_count(last) if last else None) if dash else _parse_count(first))
    except ValueError as error:
        raise ValueError(f"{text!r}: expected a number or range such as 2, 2-5 or 2-") from error


def _parse_message_condition(text: str) -> Condition:
    count_range = _parse_range(text)
    return lambda context: context.message in count_range


def _parse_connection_condition(text: str) -> Condition:
    count_range = _parse_range(text)
    return lambda context: context.connection in count_range


#: For each condition keyword, the stages at which it is available and its parser.
CONDITIONS: Mapping[str, tuple[tuple[str, ...], Callable[[str], Condition]]] = {
    "at": (STAGES, _parse_listen_address_condition),
    "client": (STAGES, _parse_client_condition),
    "connection": (STAGES, _parse_connection_condition),
    "tls": (STAGES, _parse_tls_condition),
    "helo": (STAGES[STAGES.index("starttls") :], _parse_helo_condition),
    "message": (_TRANSACTION_STAGES, _parse_message_condition),
    "from": (_TRANSACTION_STAGES[: _TRANSACTION_STAGES.index("rset")], _parse_from_condition),
    "to": (_RECIPIENT_STAGES, _parse_any_recipient_condition),
}


# Answers


def _parse_fault(stage: str, text: str) -> Fault:
    fields: dict[str, Any] = {}
    while (match := _match_modifier(text)) is not None and match[1] in MODIFIERS:
        stages, parse_modifier = MODIFIERS[match[1]]
        if stages and stage not in stages:
            raise ValueError(f"{match[1]!r} is only valid at {', '.join(stages)}")
        fields |= parse_modifier(match[2] or "")
        text = text[match.end() :]
    fields |= _parse_reply_or_action(stage, text, bool(fields))
    if stage == "content" and fields.get("reply") and fields["reply"].is_positive:
        raise ValueError("expected a 4xx or 5xx reply at the content stage")
    return Fault(**fields)


def _parse_reply_or_action(stage: str, text: str, has_modifier: bool) -> dict[str, Any]:
    if text in _ACTIONS:
        return {"act": text}
    if text in PROVIDER_REPLIES:
        return {"reply": PROVIDER_REPLIES[text].fault.reply}
    if text == "ok" or (not text and has_modifier):
        if stage == "idle":
            raise ValueError("expected an SMTP reply, 'drop' or 'reset' at the idle stage")
        return {}
    if not text[:1].isdigit():
        action_names = ", ".join(_ACTIONS)
        expected_text = f"a reply such as 450 4.2.0 later, ok, {action_names}, or a provider reply such as gmail:rate"
        raise ValueError(f"{text!r}: expected {expected_text}; optional modifiers: {', '.join(MODIFIERS)}")
    return {"reply": parse_reply(text)}


def _make_flag_modifier(name: str) -> Callable[[str], dict[str, Any]]:
    def parse(text: str) -> dict[str, Any]:
        if text:
            raise ValueError(f"{text!r}: this modifier takes no value")
        return {name: True}

    return parse


def _make_byte_count_modifier(name: str) -> Callable[[str], dict[str, Any]]:
    def parse(text: str) -> dict[str, Any]:
        try:
            return {name: _parse_count(text)}
        except ValueError as error:
            raise ValueError(f"{text!r}: expected a number of bytes") from error

    return parse


#: For each modifier keyword, the stages at which it is valid (empty for all) and its parser.
MODIFIERS: Mapping[str, tuple[tuple[str, ...], Callable[[str], dict[str, Any]]]] = {
    "wait": ((), lambda text: {"delay_s": parse_seconds(text)}),
    "pace": ((), lambda text: {"pace_s": parse_seconds(text)}),
    "close": ((), _make_flag_modifier("close")),
    "unasked": ((), _make_flag_modifier("unasked")),
    "keep": (("message",), _make_flag_modifier("keep")),
    "after": (("content",), _make_byte_count_modifier("after_bytes")),
    "read": (("content",), _make_byte_count_modifier("bytes_per_s")),
}
