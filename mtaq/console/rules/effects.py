"""Preview the effect of a rule: which mail it affects, when it applies and when it expires."""

from __future__ import annotations

from typing import Any

from mtaq.admin.diagnostics.health.backlog import describe_pause
from mtaq.broker.requeue import matches_site
from mtaq.console.formatting import pluralize
from mtaq.console.schemas.common import Chip
from mtaq.console.snapshot import ConsoleState
from mtaq.rules.rule import Rule, RuleType
from mtaq.rules.scopes import Scope
from mtaq.rules.types.pause import Pause

#: Rule changes reach all processes within this time.
PROPAGATION_DELAY_S = 2


def describe_effects(state: ConsoleState, rule_type: RuleType, rule: Rule, now: int) -> list[Chip]:
    """Describe the effect of adding *rule*."""
    replaces_existing_rule = any(loaded_rule.id == rule.id for loaded_rule in state.rules.get(rule_type.name, ()))
    name = rule_type.singular_name or "rule"
    sentences = [
        Chip(
            text=f"Replaces the existing {name} with the same conditions."
            if replaces_existing_rule
            else f"Adds a new {name}."
        )
    ]
    sentences += describe_affected_mail(state, rule_type, rule, now)
    if rule.expires_at is not None:
        sentences.append(Chip(text=f"Expires at {rule.expires_at:%H:%M on %d %B} UTC."))
    elif "expires_at" not in rule_type.exclude:
        sentences.append(Chip(text="Never expires."))
    return sentences


def describe_affected_mail(state: ConsoleState, rule_type: RuleType, rule: Rule, now: int) -> list[Chip]:
    """Describe how much mail a rule affects. The result is empty for a rule that has no scope."""
    scope: Any = getattr(rule, "scope", None)
    if isinstance(rule, Pause) and (rule.tag is not None or rule.sender_domain is not None):  # counted only by site
        return [Chip(text=f"Pauses only {describe_pause(rule)}, starting within {PROPAGATION_DELAY_S} s.", tone="held")]
    return [_describe_traffic(state, rule_type, scope, now)] if isinstance(scope, Scope) else []


def _describe_traffic(state: ConsoleState, rule_type: RuleType, scope: Scope, now: int) -> Chip:
    """Describe the current mail traffic that matches a rule's scope."""
    is_pause = rule_type.name == "pauses"
    if scope.domain is not None or scope.pool is not None:
        return Chip(text=f"Takes effect within {PROPAGATION_DELAY_S} s.", tone="held" if is_pause else "plain")
    sites = [site for site in state.traffic.sites() if scope.site is None or matches_site(scope.site, site)]
    delivered_count = waiting_count = 0
    for site in sites:
        counts = state.traffic.counts_by_source(site).get(scope.source) if scope.source else state.traffic.site(site)
        delivered_count += 0 if counts is None else counts.total("delivered", now, 60)
        backlog = state.history.digest.sites.get(site)
        waiting_count += 0 if backlog is None else backlog.total
    rate_text = f"{pluralize(delivered_count, 'message')} per minute"
    if is_pause:
        return Chip(
            text=f"Takes effect within {PROPAGATION_DELAY_S} s. Affected traffic: {rate_text}. "
            f"Queued messages that will be held: {waiting_count:,}.",
            tone="held",
        )
    return Chip(text=f"Takes effect within {PROPAGATION_DELAY_S} s and affects {rate_text}.")
