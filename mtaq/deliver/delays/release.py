"""Decide which parked messages to release after a pause is lifted or a limit is raised.

Queue scans are expensive, so ``ReleasePolicy`` requests one only when a rule was relaxed. It then re-evaluates the
condition that parked each message. ``auto_requeue`` runs the scans.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from typing import Any

from mtaq.broker.requeue import QueuedMail, mark_for_requeue
from mtaq.deliver.attempt_result import HostFailure
from mtaq.deliver.cancellation import Candidate, find_cancellation
from mtaq.deliver.intake import parse_envelope
from mtaq.deliver.live_options import LiveOptions
from mtaq.deliver.routing.limits import possible_limits
from mtaq.deliver.rules import DeliveryRules
from mtaq.deliver.scheduler.cluster_limiter import create_limiter
from mtaq.deliver.scheduler.counters import DeliveryCounters
from mtaq.deliver.scheduler.limiter import PathLimiter
from mtaq.model.amqp_headers import RESERVATION_HEADER, ROUTE_HEADER
from mtaq.model.errors import BadMessage
from mtaq.model.outbox import decode_outbox
from mtaq.model.queue_message import QueueMessage, ScannedMessage
from mtaq.rules.cancellations import CANCELLATIONS
from mtaq.rules.rule import Rule
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.scopes import DeliveryPath
from mtaq.rules.types.pause import Pause
from mtaq.rules.types.throttle import NO_LIMITS, Throttle
from mtaq.rules.types.warm_up import WarmUp, daily_cap

#: Rule types whose changes can release parked mail.
RELEASING_RULE_TYPES = frozenset({"throttles", "pauses", "warm_ups"})

_RATE_LIMITS = ("messages_per_minute", "bytes_per_minute", "connections_per_minute")


class ReleasePolicy:
    """Selects parked messages for automatic requeuing."""

    def __init__(
        self,
        options: LiveOptions,
        *,
        rules: LiveRules,
        delivery_rules: DeliveryRules,
        counters: DeliveryCounters,
        clock: Callable[[], datetime],
    ) -> None:
        self._options = options
        self.rules = rules
        self._delivery_rules = delivery_rules
        self._counters = counters
        self._clock = clock
        self._snapshot = self._snapshot_rules()

    def poll_changes(self) -> bool:
        """Return whether a rule has changed or expired since the last call in a way that may let parked mail go out."""
        previous_snapshot, self._snapshot = self._snapshot, self._snapshot_rules()
        return any(_is_relaxed(rule, self._snapshot.get(id)) for id, rule in previous_snapshot.items()) or any(
            not rule.automatic and isinstance(rule, Throttle)  # a more specific throttle may allow more
            for id, rule in self._snapshot.items()
            if id not in previous_snapshot
        )

    def next_expiry(self) -> datetime | None:
        """Return when the next limit expires.

        Pauses are excluded, because paused mail is already scheduled to return shortly after its pause expires.
        """
        expiry_times = [
            rule.expires_at
            for rule in self._snapshot.values()
            if rule.expires_at is not None and not isinstance(rule, Pause)
        ]
        return min(expiry_times, default=None)

    def select(self, scanned_message: ScannedMessage) -> QueueMessage | None:
        """``Broker.scan`` callback: return the message to republish, or ``None`` if it must keep waiting."""
        mail = QueuedMail(scanned_message)
        try:
            can_release = self._can_release(mail)
        except (BadMessage, HostFailure):  # reported when delivery is attempted
            return None
        return mark_for_requeue(scanned_message) if can_release else None

    def _snapshot_rules(self) -> Mapping[str, Rule]:
        now = self._clock()
        rule_types: Iterable[str] = sorted(RELEASING_RULE_TYPES)
        return {
            f"{rule_type}:{rule.id}": rule
            for rule_type in rule_types
            for rule in self.rules.list_rules(rule_type)
            if not rule.is_expired(now)
        }

    def _can_release(self, mail: QueuedMail) -> bool:
        if CANCELLATIONS in self.rules.tables:
            candidate = Candidate(mail.raw)
            cancellation = find_cancellation(self.rules, candidate)
            # Without an arrival time, only a row of mtaq 0.2 is sure to apply once the message is released.
            if cancellation is not None and (candidate.arrived_ms is not None or not cancellation.id):
                return True  # delivery publishes its result
        if mail.cause == "throttle":
            return RESERVATION_HEADER.read(mail.headers) not in self._list_reservation_keys(mail)
        if mail.cause == "source-ip":
            return True  # any of its IPs may be back; if none is, it is parked again
        if mail.cause == "pause":
            return not self._is_paused(mail)
        return mail.cause == "warm-up" and not self._is_daily_cap_reached(mail)

    def _list_reservation_keys(self, mail: QueuedMail) -> list[str]:
        candidates = possible_limits(self.rules, self._get_delivery_path(mail), self._options.current)
        return [PathLimiter(limits, None, self._counters).reservation_key.hex() for limits in candidates]

    def _is_paused(self, mail: QueuedMail) -> bool:
        message = self._delivery_rules.apply_rewrites(decode_outbox(mail.raw.body), self._options.current)
        sender, recipient = parse_envelope(message, self._options.current)
        route = ROUTE_HEADER.read(mail.headers) or None
        path = DeliveryPath(domain=recipient.domain, site=mail.site or None, source=mail.source, route=route)
        return (
            self._delivery_rules.check_pause(path, "" if sender is None else sender.domain, message, self._clock())
            is not None
        )

    def _is_daily_cap_reached(self, mail: QueuedMail) -> bool:
        todays_cap = daily_cap(self.rules, self._get_delivery_path(mail), today=self._clock().date())
        return create_limiter(NO_LIMITS, todays_cap, self._counters).is_daily_cap_reached

    def _get_delivery_path(self, mail: QueuedMail) -> DeliveryPath:
        return DeliveryPath(domain=mail.domain, site=mail.site or None, source=mail.source)


def _is_relaxed(old_rule: Rule, new_rule: Rule | None) -> bool:
    """Return whether *new_rule* is less restrictive than *old_rule*."""
    if new_rule is None or (
        new_rule.expires_at is not None and (old_rule.expires_at is None or new_rule.expires_at < old_rule.expires_at)
    ):
        return True
    if isinstance(old_rule, Throttle) and isinstance(new_rule, Throttle):
        return any(
            _is_limit_raised(getattr(old_rule.limits, name), getattr(new_rule.limits, name)) for name in _RATE_LIMITS
        )
    return isinstance(old_rule, WarmUp) and isinstance(new_rule, WarmUp) and old_rule.steps != new_rule.steps


def _is_limit_raised(old_value: Any, new_value: Any) -> bool:
    return bool(old_value) and (not new_value or new_value > old_value)
