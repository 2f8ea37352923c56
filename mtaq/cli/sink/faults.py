"""Fault injection rules: which faults occur, at which stage, for which clients, and how often.

This module only selects faults; ``scripted`` performs them. Selection is deterministic unless a seed is given: at 25%,
exactly every fourth match fails, so tests get the same counts on every run.
"""

from __future__ import annotations

import fnmatch
import random
import re
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from mtaq.cli.sink.addresses import SinkAddress
from mtaq.model.reply import Reply

#: The stages at which a session can fail, in order. ``ehlo`` includes HELO, ``handshake`` is the TLS handshake,
#: ``content`` is during the message data, ``message`` is after it, and ``idle`` is the time between transactions.
STAGES = (
    "connect", "ehlo", "starttls", "handshake", "auth", "mail", "rcpt", "data", "content", "message", "idle",
    "rset", "noop", "quit",
)  # fmt: skip
#: Invalid SMTP output, by script keyword.
GARBAGE = {
    "noise": "bytes of every value",
    "nul": "a line of NULs",
    "lines": "a reply of 10,000 lines",
    "endless": "a multiline reply that never ends",
    "line": "a reply line that never ends",
    "plaintext": "a plaintext reply, even where TLS is expected",
}

_match_reply = re.compile(r"([2-5][0-9]{2})(?: +([245]\.[0-9]{1,3}\.[0-9]{1,3}))?(?: +(.*))?").fullmatch


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """What the sink does instead of replying normally.

    Attributes:
        reply: The reply to send; ``None`` for the normal one. ``{ip}`` and ``{to}`` are replaced with the client's IP
            and the last recipient.
        act: ``drop``, ``reset``, ``stall``, a key of ``GARBAGE``, or empty.
        delay_s: The delay before the reply or action.
        pace_s: The delay between the bytes of the reply.
        close: Whether to close the connection after the reply.
        unasked: Whether to send two unsolicited replies after the reply.
        keep: Whether to store the message regardless of the reply.
        after_bytes: How much message data to read before the fault occurs.
        bytes_per_s: The maximum rate at which message data is read; 0 for unlimited.
    """

    reply: Reply | None = None
    act: str = ""
    delay_s: float = 0.0
    pace_s: float = 0.0
    close: bool = False
    unasked: bool = False
    keep: bool = False
    after_bytes: int = 0
    bytes_per_s: int = 0


class CountRange(NamedTuple):
    """An inclusive range of connection or message numbers, counted from 1. *last* is ``None`` if open-ended."""

    first: int
    last: int | None

    def __contains__(self, number: object) -> bool:
        return isinstance(number, int) and self.first <= number and (self.last is None or number <= self.last)


@dataclass(slots=True)
class FaultContext:
    """The session state that rule conditions are tested against.

    Attributes:
        address: The local address of the connection.
        client_ip: The client's IP address.
        connection: The number of this connection to *address*, from 1.
        message: The number of the transaction on this connection, from 1; 0 before the first MAIL.
        helo: The client's EHLO name.
        secure: Whether TLS is active.
        sender: The envelope sender of the open transaction, or of the MAIL command being handled.
        recipients: The recipients so far, including that of the RCPT command being handled.
    """

    address: SinkAddress
    client_ip: str
    connection: int = 1
    message: int = 0
    helo: str = ""
    secure: bool = False
    sender: str = ""
    recipients: list[str] = field(default_factory=list)


Condition = Callable[[FaultContext], bool]


@dataclass(frozen=True, slots=True)
class FaultRule:
    """A fault and the conditions under which it occurs.

    Attributes:
        conditions: All of these must match.
        percent: The percentage of matches that trigger the fault; ``None`` uses ``--percent``.
    """

    stage: str
    fault: Fault
    conditions: tuple[Condition, ...] = ()
    percent: float | None = None


class FaultInjector:
    """Selects the fault to inject. Each rule fires on a percentage of its matches; the first to fire wins.

    Args:
        percent: The default percentage for rules that have none. Each rule is counted separately.
        seed: The random seed; ``None`` spreads the faults evenly instead.
    """

    def __init__(self, rules: Iterable[FaultRule] = (), percent: float = 100.0, seed: int | None = None) -> None:
        self._rules: defaultdict[str, list[_RuleCounter]] = defaultdict(list)
        for rule in rules:
            self._rules[rule.stage].append(_RuleCounter(rule, percent if rule.percent is None else rule.percent))
        self._rng = None if seed is None else random.Random(seed)  # noqa: S311 - for repeatable tests, not for secrets

    def __bool__(self) -> bool:
        return bool(self._rules)

    def has_rules_for(self, *stages: str) -> bool:
        """Return whether there is a rule for any of *stages*."""
        return any(stage in self._rules for stage in stages)

    def next_fault(self, stage: str, context: FaultContext) -> Fault | None:
        """Return the fault to inject at this stage of the SMTP session, or ``None`` to respond normally."""
        for rule_counter in self._rules.get(stage, ()):
            if all(condition(context) for condition in rule_counter.rule.conditions) and rule_counter.is_due(self._rng):
                return rule_counter.rule.fault
        return None


@dataclass(slots=True)
class _RuleCounter:
    rule: FaultRule
    percent: float
    credit: float = 0.0

    def is_due(self, rng: random.Random | None) -> bool:
        if rng is not None:
            return rng.random() * 100.0 < self.percent
        self.credit += self.percent
        if self.credit < 100.0:
            return False
        self.credit -= 100.0
        return True


# Conditions


def make_address_matcher(pattern: str) -> Callable[[str], bool]:
    """Return a function that matches email addresses against a shell-style pattern, ignoring case.

    A pattern without ``@`` is matched against the domain only.
    """
    match = re.compile(fnmatch.translate(pattern.lower())).match
    if "@" in pattern or pattern == "<>":
        return lambda address: match(address.lower() or "<>") is not None
    return lambda address: match(address.lower().rpartition("@")[2]) is not None


# Values


def parse_reply(text: str) -> Reply:
    """Parse a reply code, an optional enhanced status code, and text whose lines are separated by ``|``.

    Raises:
        ValueError: *text* does not start with a reply code.
    """
    match = _match_reply(text)
    if match is None:
        raise ValueError(f"{text!r}: expected a three-digit reply code followed by its text")
    lines = tuple(line.strip() for line in (match[3] or "as asked").split("|"))
    return Reply(int(match[1]), match[2], lines)


def parse_seconds(text: str) -> float:
    """Parse a duration in seconds.

    Raises:
        ValueError: *text* is not a number, is negative, or exceeds one day.
    """
    try:
        seconds = float(text)
    except ValueError:
        seconds = -1.0
    if not 0.0 <= seconds <= 86_400.0:
        raise ValueError(f"{text!r}: expected a number of seconds")
    return seconds
