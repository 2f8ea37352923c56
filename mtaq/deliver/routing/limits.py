"""Combine the operator's throttles with the provider presets for a route."""

from __future__ import annotations

from functools import lru_cache

from mtaq.config import DeliverOptions
from mtaq.config.providers import load_smarthost_providers
from mtaq.deliver.routing.router import Route, build_smarthost_route
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.scopes import DeliveryPath
from mtaq.rules.types.route import RouteRule, default_route
from mtaq.rules.types.throttle import (
    EffectiveLimits,
    PresetThrottle,
    build_preset,
    compute_limits_with_preset,
    mailbox_preset,
)

_DEFAULT_OPTIONS = DeliverOptions()


def route_limits(rules: LiveRules, path: DeliveryPath, route: Route, options: DeliverOptions) -> EffectiveLimits:
    """Return the effective limits for a delivery path.

    Throttles and non-default configuration values override the provider preset.
    """
    preset = _find_smarthost_preset(route) if route.is_smarthost else mailbox_preset(route.site)
    if preset is not None:
        preset = _clear_limits(
            preset,
            connections=options.delivery_connections_per_site != _DEFAULT_OPTIONS.delivery_connections_per_site,
            messages=options.delivery_messages_per_connection != _DEFAULT_OPTIONS.delivery_messages_per_connection,
        )
    return compute_limits_with_preset(rules, path, preset)


def possible_limits(rules: LiveRules, path: DeliveryPath, options: DeliverOptions) -> list[EffectiveLimits]:
    """Return the effective limits of each route that a site's parked mail might use; *path* names the site."""
    candidates = (default_route(options), *rules.list_rules("routes"))
    routes = [build_smarthost_route(rule) for rule in candidates if isinstance(rule, RouteRule) and not rule.direct]
    routes = [route for route in routes if route.site == path.site] or [Route(path.site or "", (), 0)]
    return [route_limits(rules, path, route, options) for route in routes]


def _find_smarthost_preset(route: Route) -> PresetThrottle | None:
    if route.provider is None:
        return None
    return _make_account_preset(route.provider, route.site, "" if route.credentials is None else route.credentials.user)


@lru_cache(maxsize=1024)
def _make_account_preset(provider: str, site: str, user: str) -> PresetThrottle:
    return build_preset(provider, load_smarthost_providers()[provider].limits, account=f"{site} {user.lower()}")


@lru_cache(maxsize=1024)
def _clear_limits(preset: PresetThrottle, *, connections: bool, messages: bool) -> PresetThrottle:
    configured_limits = {"connections": connections, "messages_per_connection": messages}
    return preset.without(*(name for name, is_configured in configured_limits.items() if is_configured))
