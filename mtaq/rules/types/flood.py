"""Back off when a server sends a matching reply."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from functools import cache
from typing import Any

from mtaq.config.providers import MailboxProvider
from mtaq.config.values import parse_whole_seconds
from mtaq.model.times import utc_now
from mtaq.rules.replies import ReplyPattern, ReplyRule, ReplyRules, build_reply_test, find_reply_rules
from mtaq.rules.rule import Row, RuleType, cli_field, expiry_field, hash_rule_id, nested_field
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.scopes import DeliveryPath, Scope
from mtaq.rules.types.pause import Pause
from mtaq.rules.types.throttle import Limits, Throttle, Throttles, find_mailbox_provider
from mtaq.rules.values import expiry_after


@dataclass(frozen=True, slots=True, kw_only=True)
class FloodPattern(ReplyRule):
    """A rule that pauses or throttles delivery to a site after a matching reply.

    Attributes:
        limits: The limits to apply after the pause, or ``None``.
    """

    expires_at: datetime | None = expiry_field("--expires")  # --for sets the duration of the limits here
    pause_s: int = cli_field("--pause", "DURATION", parse_whole_seconds, "how long to pause delivery", default=0)
    limits: Limits | None = nested_field(Limits, default=None)
    limits_s: int = cli_field(
        "--limits-for --for", "DURATION", parse_whole_seconds, "how long the limits apply after the pause", default=0
    )
    one_for_sources: bool = cli_field(
        "--all-sources", "", None, "apply to all source IPs, not only the one that received the reply",
        action="store_true", default=False,
    )  # fmt: skip

    def _validate(self) -> None:
        ReplyRule._validate(self)
        if self.limits == Limits():
            self._set(limits=None)
        if self.limits is not None:
            self.limits.check()
        if (self.limits is None) != (self.limits_s == 0):
            raise ValueError("limits and their duration (--limits-for) must be given together")
        if not self.pause_s and self.limits is None:
            raise ValueError("the rule has no effect; expected a pause, limits, or both")

    def _compute_id(self) -> str:
        return hash_rule_id("flood", self.reply, self.scope)


def find_flood_pattern(
    rules: LiveRules, path: DeliveryPath, *, code: int | None, status: str | None, text: str
) -> FloodPattern | None:
    """Return the first flood pattern that matches a reply or connection failure, or ``None``.

    A mailbox provider's preset patterns come last, and do not apply if the operator throttles that destination.
    """
    if "flood_patterns" in rules.tables:
        matches = find_reply_rules(rules, "flood_patterns", code=code, status=status, text=text, path=path)
        first_match: FloodPattern | None = next(matches, None)
        if first_match is not None:
            return first_match
    provider = None if path.site is None or path.is_smarthost else find_mailbox_provider(path.site)
    if provider is None or _has_own_throttle(rules, path):
        return None
    return next(iter(_build_preset_index(provider).find(code, status, text, path)), None)


def _has_own_throttle(rules: LiveRules, path: DeliveryPath) -> bool:
    table: Throttles | None = rules.tables.get("throttles")
    throttles = [] if table is None else table.find_matching(rules.with_pools(path), rules.now())
    return any(not throttle.automatic and (throttle.scope.site or throttle.scope.domain) for throttle in throttles)


def preset_flood_patterns(provider: MailboxProvider) -> list[FloodPattern]:
    """Return the flood patterns in a mailbox provider's preset."""
    return [
        FloodPattern(
            position=position,
            reply=ReplyPattern(status=flood.get("status"), text=flood.get("text")),
            pause_s=flood.get("pause_s", 0),
            limits=Limits(**flood.get("limits", {})),
            limits_s=flood.get("limits_s", 0),
            reason=f"backoff from the {provider.name} preset",
            created_at=utc_now(),
        )
        for position, flood in enumerate(provider.floods)
    ]


@cache
def _build_preset_index(provider: MailboxProvider) -> ReplyRules[FloodPattern]:
    return ReplyRules(preset_flood_patterns(provider))


def react_to_flood(rules: LiveRules, pattern: FloodPattern, path: DeliveryPath) -> bool:
    """Pause or throttle a delivery path, immediately in this process and within two seconds in others.

    Return ``False`` if the backoff was already active, as it is for repeated replies.
    """
    scope = Scope(source=None if pattern.one_for_sources else path.source, site=path.site)
    now, reason = rules.now(), pattern.reason or f"flood pattern {pattern.id}"
    common_fields: dict[str, Any] = {"scope": scope, "reason": reason, "automatic": True, "created_at": now}
    is_new = False
    if pattern.pause_s:
        is_new = rules.add(Pause(expires_at=expiry_after(now, pattern.pause_s), **common_fields))
    if pattern.limits is not None:
        expires_at = expiry_after(now, pattern.pause_s + pattern.limits_s)
        is_new |= rules.add(Throttle(limits=pattern.limits, expires_at=expires_at, **common_fields))
    return is_new


def describe_effect(pattern: FloodPattern) -> str:
    """Describe the pause and limits that *pattern* imposes."""
    effects = [f"pause {pattern.pause_s} s"] if pattern.pause_s else []
    if pattern.limits is not None:
        effects.append(f"{pattern.limits} for {pattern.limits_s} s")
    return "; ".join(effects) + (", all sources" if pattern.one_for_sources else "")


def _format_row(pattern: FloodPattern) -> Row:
    return {
        "position": str(pattern.position),
        "reply": str(pattern.reply),
        **pattern.scope.row(),
        "effect": describe_effect(pattern),
    }


RuleType(
    name="flood_patterns",
    rule_class=FloodPattern,
    table=ReplyRules,
    command="flood",
    add_help="pause or temporarily throttle delivery to a site when it sends a matching reply",
    singular_name="flood pattern",
    empty_text="no flood patterns",
    row=_format_row,
    test=build_reply_test("flood_patterns"),
)
