"""Override how SMTP replies are handled."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, get_args

from mtaq.config.values import parse_whole_seconds
from mtaq.model.masking import mask_properties
from mtaq.model.outcome import State
from mtaq.rules.replies import ReplyRule, ReplyRules, build_reply_test, find_reply_rules
from mtaq.rules.rule import Row, RuleType, add_tags_field, cli_field, hash_rule_id, properties_field, tag_filter_field
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.scopes import DeliveryPath
from mtaq.rules.values import check_properties

ResponseAction = Literal["retry", "fail", "other-source"]


@dataclass(frozen=True, slots=True, kw_only=True)
class ResponsePattern(ReplyRule):
    """A rule that changes how a message is handled after a matching reply.

    Attributes:
        action: ``None`` keeps the outcome that the reply code implies.
    """

    state: str | None = cli_field(
        "--state",
        "STATE",
        None,
        "the stage of the SMTP session, such as rcptto or data",
        default=None,
        choices=get_args(State),
    )
    tag: str | None = tag_filter_field()
    action: ResponseAction | None = cli_field(
        "--action", "", None,
            "retry later, fail permanently, or retry immediately from another source IP", default=None,
        choices=get_args(ResponseAction),
    )  # fmt: skip
    delay_s: int | None = cli_field(
        "--delay", "DURATION", parse_whole_seconds, "the delay before a retry", default=None
    )
    add_tags: tuple[str, ...] = add_tags_field()
    properties: Mapping[str, Any] = properties_field()

    def _validate(self) -> None:
        if self.state is None:
            ReplyRule._validate(self)
        if self.action is None and not self.add_tags and not self.properties:
            raise ValueError("the rule has no effect; expected an action, a tag or a property")
        if self.delay_s is not None and self.action != "retry":
            raise ValueError("a delay can only be set if the action is 'retry'")

    def check_usable(self) -> None:
        """See ``Rule``."""
        ReplyRule.check_usable(self)
        states = get_args(State)
        if self.state in states[: states.index("connect")]:
            raise ValueError(f"no server replies in state {self.state}; expected connect or a later state")
        check_properties(self.properties)

    def _compute_id(self) -> str:
        return hash_rule_id("response", self.reply, self.scope, self.state, self.tag)


def find_response_pattern(
    rules: LiveRules,
    path: DeliveryPath,
    *,
    code: int | None,
    status: str | None,
    text: str,
    state: str,
    tags: Sequence[str],
) -> ResponsePattern | None:
    """Return the first response pattern that matches a reply or connection failure, or ``None``."""
    if "response_patterns" not in rules.tables:
        return None
    candidates: Iterator[ResponsePattern] = find_reply_rules(
        rules, "response_patterns", code=code, status=status, text=text, path=path
    )
    return next(
        (rule for rule in candidates if rule.state in (None, state) and (rule.tag is None or rule.tag in tags)), None
    )


def _format_row(pattern: ResponsePattern) -> Row:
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


RuleType(
    name="response_patterns",
    rule_class=ResponsePattern,
    table=ReplyRules,
    command="response",
    add_help="retry, fail or modify a message when a server sends a matching reply",
    singular_name="response pattern",
    empty_text="no response patterns",
    row=_format_row,
    test=build_reply_test("response_patterns"),
)
