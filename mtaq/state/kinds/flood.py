"""Back off when a server sends a matching reply."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Any

from mtaq.config.values import seconds
from mtaq.state.control import LiveControl
from mtaq.state.entry import Kind, Row, digest, part, typed, until
from mtaq.state.kinds.pause import Pause
from mtaq.state.kinds.throttle import Limits, Throttle
from mtaq.state.replies import ReplyRule, ReplyRules, reply_test, rules_for
from mtaq.state.scopes import Scope, Way
from mtaq.state.values import end_after


@dataclass(frozen=True, slots=True, kw_only=True)
class FloodPattern(ReplyRule):
    """A rule that pauses or throttles delivery to a site after a matching reply.

    Attributes:
        limits: The limits to apply after the pause, or ``None``.
    """

    expires_at: datetime | None = until("--expires")  # --for sets the duration of the limits here
    pause_s: int = typed("--pause", "DURATION", seconds, "how long to pause delivery", default=0)
    limits: Limits | None = part(Limits, default=None)
    limits_s: int = typed(
        "--limits-for --for", "DURATION", seconds, "how long the limits apply after the pause", default=0
    )
    one_for_sources: bool = typed(
        "--all-sources", "", None, "apply to all source IPs, not only the one that received the reply",
        action="store_true", default=False,
    )  # fmt: skip

    def _check(self) -> None:
        ReplyRule._check(self)
        if self.limits == Limits():
            self._set(limits=None)
        if self.limits is not None:
            self.limits.check()
        if (self.limits is None) != (self.limits_s == 0):
            raise ValueError("limits and their duration (--limits-for) must be given together")
        if not self.pause_s and self.limits is None:
            raise ValueError("the rule has no effect; expected a pause, limits, or both")

    def _id(self) -> str:
        return digest("flood", self.reply, self.scope)


def flood_pattern_for(
    control: LiveControl, way: Way, *, code: int | None, status: str | None, text: str
) -> FloodPattern | None:
    """Return the first flood pattern that matches a reply or connection failure, or ``None``."""
    if "flood_patterns" not in control.tables:
        return None
    found = rules_for(control, "flood_patterns", code=code, status=status, text=text, way=way)
    first: FloodPattern | None = next(found, None)
    return first


def react_to_flood(control: LiveControl, pattern: FloodPattern, way: Way) -> bool:
    """Pause or throttle *path*, at once in this process and within two seconds in all others.

    Return ``False`` if the backoff was already active, as it is for repeated replies.
    """
    scope = Scope(source=None if pattern.one_for_sources else way.source, site=way.site)
    now, reason = control.now(), pattern.reason or f"flood pattern {pattern.id}"
    about: dict[str, Any] = {"scope": scope, "reason": reason, "automatic": True, "created_at": now}
    is_new = False
    if pattern.pause_s:
        is_new = control.add(Pause(expires_at=end_after(now, pattern.pause_s), **about))
    if pattern.limits is not None:
        end = end_after(now, pattern.pause_s + pattern.limits_s)
        is_new |= control.add(Throttle(limits=pattern.limits, expires_at=end, **about))
    return is_new


def _row(pattern: FloodPattern) -> Row:
    effects = [f"pause {pattern.pause_s} s"] if pattern.pause_s else []
    if pattern.limits is not None:
        effects.append(f"{pattern.limits} for {pattern.limits_s} s")
    return {
        "position": str(pattern.position),
        "reply": str(pattern.reply),
        **pattern.scope.row(),
        "effect": "; ".join(effects) + (", all sources" if pattern.one_for_sources else ""),
    }


Kind(
    name="flood_patterns",
    entry=FloodPattern,
    table=ReplyRules,
    verb="flood",
    adding="pause or temporarily throttle delivery to a site when it sends a matching reply",
    one="flood pattern",
    nothing="no flood patterns",
    row=_row,
    test=reply_test("flood_patterns"),
)
