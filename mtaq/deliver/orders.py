"""Apply runtime rules to a message: rewrites, suppressions, forced errors, pauses, and response and flood patterns.

Rule matching lives in ``mtaq.state``. A rewrite that produces an invalid message defers it, because an operator's
mistake must not bounce mail.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from datetime import datetime, timedelta

from mtaq.config import DeliverOptions
from mtaq.deliver.ending import Ending, HostFailure
from mtaq.deliver.intake import paths_of
from mtaq.deliver.parking import NotYet
from mtaq.model.address import Address
from mtaq.model.errors import BadMessage
from mtaq.model.message import OutboxMessage
from mtaq.model.outbox import change_outbox
from mtaq.state.control import LiveControl
from mtaq.state.kinds.flood import flood_pattern_for, react_to_flood
from mtaq.state.kinds.force_error import forced_error_for
from mtaq.state.kinds.pause import Pause, pause_for
from mtaq.state.kinds.response import response_for
from mtaq.state.kinds.rewrite import rewrite
from mtaq.state.scopes import Way
from mtaq.state.suppressions import suppression_for
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.metrics import counter
from mtaq.telemetry.vocabulary import DELIVERY_FLOOD

#: Recheck interval for indefinitely paused mail. Lifting the pause requeues it immediately.
PAUSE_LOOK_S = 600.0
#: Paused mail resumes with jitter: this fraction of its wait, up to the maximum.
SPREAD, LONGEST_SPREAD_S = 0.1, 60.0

FLOODS = counter("mtaq_delivery_floods", "Replies that matched a flood pattern.")


class Orders:
    """Applies the active rules to deliveries."""

    def __init__(
        self, control: LiveControl, *, events: EventLog, rng: random.Random, on_flood: Callable[[], None]
    ) -> None:
        """Apply *rules*; *on_flood* is called when a flood pattern takes effect."""
        self.control = control
        self._on_flood = on_flood
        self._events = events
        self._rng = rng

    def rewritten(self, message: OutboxMessage, options: DeliverOptions) -> OutboxMessage:
        """Return *message* with the rewrite rules applied, for this attempt only.

        Raises:
            HostFailure: The rewritten message is invalid.
        """
        rewritten = rewrite(self.control, message.envelope, message.recipient, tags=message.tags)
        if rewritten is None:
            return message
        properties = {**rewritten.properties, "tags": list(rewritten.tags)}
        try:
            changed = change_outbox(message, properties, envelope=rewritten.envelope, recipient=rewritten.recipient)
            paths_of(changed, options)
            return changed
        except BadMessage as error:
            raise HostFailure(_not_rewritten(f"{error} (by rule {', '.join(rewritten.rules)})")) from error
        except HostFailure as failure:  # invalid address
            ending = replace(failure.ending, state="rewrite", code=451, status="4.3.5", final=False)
            raise HostFailure(ending) from failure

    def refusal(self, recipient: Address, sender_domain: str, message: OutboxMessage) -> Ending | None:
        """Return a failure if *recipient* is suppressed or matches a forced error, otherwise ``None``."""
        suppression = suppression_for(self.control, recipient, sender_domain=sender_domain, tags=message.tags)
        if suppression is not None:
            text = suppression.reason or "the recipient is on the suppression list"
            return Ending(state="suppression", result="error", code=550, status="5.7.1", description=text, final=True)
        forced = forced_error_for(self.control, recipient, sender_domain=sender_domain, tags=message.tags)
        if forced is None:
            return None
        return Ending(
            state="process",
            result="error",
            code=forced.code,
            status=forced.status,
            description=forced.text,
            final=forced.code >= 500,
        )

    def pause(self, way: Way, sender_domain: str, message: OutboxMessage, now: datetime) -> NotYet | None:
        """Return a postponement if a pause applies to *message*, otherwise ``None``."""
        control = self.control
        pause = pause_for(
            control,
            way,
            tags=message.tags,
            sender_domain=sender_domain,
        )
        if pause is None:
            return None
        return NotYet(self._pause_s(pause, now), "pause", site=way.site or way.domain, source=way.source)

    def _pause_s(self, pause: Pause, now: datetime) -> float:
        if pause.expires_at is None or pause.expires_at - now > timedelta(days=1):
            return PAUSE_LOOK_S * self._rng.uniform(0.9, 1.1)
        left_s = max(0.0, (pause.expires_at - now).total_seconds())
        # Delay queues have one-second resolution, so add a second to return after the pause expires.
        return left_s + 1.0 + self._rng.uniform(0.0, min(left_s * SPREAD, LONGEST_SPREAD_S))

    def hear(self, ending: Ending, way: Way, message: OutboxMessage) -> Ending:
        """Trigger matching flood patterns and return *result* as modified by response patterns."""
        if ending.peer is None and ending.state != "connect":
            return ending
        self._flood(ending, way, message)
        control = self.control
        pattern = response_for(
            control,
            way,
            code=ending.code,
            status=ending.status,
            text=ending.description,
            state=ending.state,
            tags=message.tags,
        )
        if pattern is None:
            return ending
        changes = dict(pattern.properties)
        if pattern.add_tags:
            changes["tags"] = list(dict.fromkeys((*message.tags, *pattern.add_tags)))
        ending = replace(ending, changes=changes)
        match pattern.action:
            case "retry":
                return replace(ending, final=False, next_source=False, retry_after_s=pattern.delay_s)
            case "fail":
                return replace(ending, final=True, next_source=False)
            case "other-source":
                return replace(ending, next_source=True)
        return ending

    def _flood(self, ending: Ending, way: Way, message: OutboxMessage) -> None:
        control = self.control
        pattern = flood_pattern_for(control, way, code=ending.code, status=ending.status, text=ending.description)
        if pattern is None or way.site is None:
            return
        FLOODS.inc()
        if react_to_flood(control, pattern, way):
            self._on_flood()
        self._events.write(
            DELIVERY_FLOOD,
            pattern=pattern.id,
            message_id=message.message_id,
            site=way.site,
            egress_source=way.source,
            reply_code=ending.code,
            enhanced_code=ending.status,
            reply_text=ending.description,
        )


def _not_rewritten(description: str) -> Ending:
    return Ending(state="rewrite", result="error", code=451, status="4.3.5", description=description)
