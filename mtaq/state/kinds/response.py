"""Override how SMTP replies are handled."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, get_args

from mtaq.config.values import seconds
from mtaq.model.masking import mask_properties
from mtaq.model.outcome import State
from mtaq.state.control import LiveControl
from mtaq.state.entry import Kind, Row, digest, new_properties, new_tags, only_tag, typed
from mtaq.state.replies import ReplyRule, ReplyRules, reply_test, rules_for
from mtaq.state.scopes import Way

ResponseAction = Literal["retry", "fail", "other-source"]


@dataclass(frozen=True, slots=True, kw_only=True)
class ResponsePattern(ReplyRule):
    """A rule that changes how a message is handled after a matching reply.

    Attributes:
        action: ``None`` keeps the outcome that the reply code implies.
    """

    state: str | None = typed(
        "--state",
        "STATE",
        None,
        "the stage of the SMTP session, such as rcptto or data",
        default=None,
        choices=get_args(State),
    )
    tag: str | None = only_tag()
    action: ResponseAction | None = typed(
        "--action", "", None,
            "retry later, fail permanently, or retry immediately from another source IP", default=None,
        choices=get_args(ResponseAction),
    )  # fmt: skip
    delay_s: int | None = typed("--delay", "DURATION", seconds, "the delay before a retry", default=None)
    add_tags: tuple[str, ...] = new_tags()
    properties: Mapping[str, Any] = new_properties()

    def _check(self) -> None:
        if self.state is None:
            ReplyRule._check(self)
        if self.action is None and not self.add_tags and not self.properties:
            raise ValueError("the rule has no effect; expected an action, a tag or a property")
        if self.delay_s is not None and self.action != "retry":
            raise ValueError("a delay requires the retry action")

    def _id(self) -> str:
        return digest("response", self.reply, self.scope, self.state, self.tag)


def response_for(
    control: LiveControl, way: Way, *, code: int | None, status: str | None, text: str, state: str, tags: Sequence[str]
) -> ResponsePattern | None:
    """Return the first response pattern that matches a reply or connection failure, or ``None``."""
    if "response_patterns" not in control.tables:
        return None
    found: Iterator[ResponsePattern] = rules_for(
        control, "response_patterns", code=code, status=status, text=text, way=way
    )
    return next(
        (rule for rule in found if rule.state in (None, state) and (rule.tag is None or rule.tag in tags)), None
    )


def _row(pattern: ResponsePattern) -> Row:
    effects: list[str] = [pattern.action] if pattern.action is not None else []
    effects += [f"after {pattern.delay_s} s"] if pattern.delay_s is not None else []
    effects += [f"+{tag}" for tag in pattern.add_tags]
    effects += [f"{name}={json.dumps(value)}" for name, value in mask_properties(pattern.properties).items()]
    return {
        "position": str(pattern.position),
        "reply": str(pattern.reply),
        "state": pattern.state,
        **pattern.scope.row(),
        "tag": pattern.tag,
        "effect": ", ".join(effects),
    }


Kind(
    name="response_patterns",
    entry=ResponsePattern,
    table=ReplyRules,
    verb="response",
    adding="retry, fail or modify a message when a server sends a matching reply",
    one="response pattern",
    nothing="no response patterns",
    row=_row,
    test=reply_test("response_patterns"),
)
