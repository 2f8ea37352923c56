"""Decide which parked messages to release after a pause is lifted or a limit is raised.

Queue scans are expensive, so ``ReleasePolicy`` requests one only when a rule was relaxed. It then re-evaluates the
condition that parked each message. ``auto_requeue`` runs the scans.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from typing import Any

from mtaq.config import DeliverOptions
from mtaq.deliver.ending import HostFailure
from mtaq.deliver.intake import paths_of
from mtaq.deliver.limiter import Limiter
from mtaq.deliver.meters import Meters
from mtaq.deliver.orders import Orders
from mtaq.deliver.parking import LINE_HEADER
from mtaq.deliver.requeue import WaitingMail, requeued
from mtaq.model.errors import BadMessage
from mtaq.model.outbox import decode_outbox
from mtaq.model.parcel import Parcel, Waiting
from mtaq.state.control import LiveControl
from mtaq.state.entry import Entry
from mtaq.state.kinds.pause import Pause
from mtaq.state.kinds.throttle import Throttle, limits_for
from mtaq.state.kinds.warm_up import WarmUp, daily_cap
from mtaq.state.scopes import Way

#: Rule types whose changes can release parked mail.
KINDS = frozenset({"throttles", "pauses", "warm_ups"})

_RATES = ("messages_per_minute", "bytes_per_minute", "connections_per_minute")


class FreedMail:
    """Selects parked messages for automatic requeuing."""

    def __init__(
        self,
        options: DeliverOptions,
        *,
        control: LiveControl,
        orders: Orders,
        meters: Meters,
        clock: Callable[[], datetime],
    ) -> None:
        self._options = options
        self._control = control
        self._orders = orders
        self._meters = meters
        self._clock = clock
        self._known = self._look()

    def is_freed(self) -> bool:
        """Return whether a rule change or expiry since the last call may have released mail."""
        before, self._known = self._known, self._look()
        return any(_frees(entry, self._known.get(id)) for id, entry in before.items()) or any(
            not entry.automatic and isinstance(entry, Throttle)  # a more specific throttle may allow more
            for id, entry in self._known.items()
            if id not in before
        )

    def next_end(self) -> datetime | None:
        """Return when the next limit expires. Pauses are excluded because paused mail already tracks their expiry."""
        ends = [e.expires_at for e in self._known.values() if e.expires_at is not None and not isinstance(e, Pause)]
        return min(ends, default=None)

    def choose(self, waiting: Waiting) -> Parcel | None:
        """``Broker.scan`` callback: return the message to republish, or ``None`` if it must keep waiting."""
        mail = WaitingMail(waiting)
        try:
            is_free = self._is_free(mail)
        except (BadMessage, HostFailure):  # reported when delivery is attempted
            return None
        return requeued(waiting) if is_free else None

    def _look(self) -> Mapping[str, Entry]:
        now = self._clock()
        kinds: Iterable[str] = sorted(KINDS)
        return {
            f"{kind}:{entry.id}": entry
            for kind in kinds
            for entry in self._control.entries(kind)
            if not entry.is_over(now)
        }

    def _is_free(self, mail: WaitingMail) -> bool:
        if mail.cause == "throttle":
            return self._line(mail) != str(mail.headers.get(LINE_HEADER, ""))
        if mail.cause == "pause":
            return not self._is_paused(mail)
        return mail.cause == "warm-up" and not self._day_is_full(mail)

    def _line(self, mail: WaitingMail) -> str:
        limits = limits_for(self._control, self._way(mail))
        return Limiter(limits, None, self._meters).line.hex()

    def _is_paused(self, mail: WaitingMail) -> bool:
        message = self._orders.rewritten(decode_outbox(mail.waiting.body), self._options)
        sender, recipient = paths_of(message, self._options)
        way = Way(domain=recipient.domain, site=mail.site or None, source=mail.source)
        return self._orders.pause(way, "" if sender is None else sender.domain, message, self._clock()) is not None

    def _day_is_full(self, mail: WaitingMail) -> bool:
        daily = daily_cap(self._control, self._way(mail), today=self._clock().date())
        return daily is not None and self._meters.tallies.count(daily.counter) >= daily.messages

    def _way(self, mail: WaitingMail) -> Way:
        return Way(domain=mail.domain, site=mail.site or None, source=mail.source)


def _frees(before: Entry, after: Entry | None) -> bool:
    """Return whether *after* is less restrictive than *before*."""
    if after is None or (
        after.expires_at is not None and (before.expires_at is None or after.expires_at < before.expires_at)
    ):
        return True
    if isinstance(before, Throttle) and isinstance(after, Throttle):
        return any(_is_raised(getattr(before.limits, name), getattr(after.limits, name)) for name in _RATES)
    return isinstance(before, WarmUp) and isinstance(after, WarmUp) and before.steps != after.steps


def _is_raised(before: Any, after: Any) -> bool:
    return bool(before) and (not after or after > before)
