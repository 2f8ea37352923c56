"""Apply runtime rules to a message: rewrites, suppressions, forced errors, pauses, and response and flood patterns.

Rule matching lives in ``mtaq.rules``. A rewrite that produces an invalid message defers it, because an operator's
mistake must not bounce mail.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from datetime import datetime, timedelta

from mtaq.config import DeliverOptions
from mtaq.deliver.attempt_result import AttemptResult, HostFailure
from mtaq.deliver.intake import parse_envelope
from mtaq.model.address import Address
from mtaq.model.errors import BadMessage
from mtaq.model.message import OutboxMessage
from mtaq.model.outbox import apply_outbox_changes
from mtaq.model.parking import Postponed
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.scopes import DeliveryPath
from mtaq.rules.suppressions import LIST_TAG_PREFIX, describe_for_sender, find_suppression
from mtaq.rules.types.flood import find_flood_pattern, react_to_flood
from mtaq.rules.types.force_error import find_forced_error
from mtaq.rules.types.pause import Pause, find_pause
from mtaq.rules.types.response import find_response_pattern
from mtaq.rules.types.rewrite import rewrite
from mtaq.telemetry.event_types import DELIVERY_FLOOD
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.metrics import counter

#: Recheck interval for indefinitely paused mail. Lifting the pause requeues it immediately.
PAUSE_RECHECK_S = 600.0
#: Paused mail resumes with jitter: this fraction of its wait, up to the maximum.
RESUME_JITTER, MAX_RESUME_JITTER_S = 0.1, 60.0

FLOODS = counter("mtaq_delivery_floods", "Replies that matched a flood pattern.")


class DeliveryRules:
    """Applies the active rules to deliveries."""

    def __init__(self, rules: LiveRules, *, events: EventLog, rng: random.Random, on_flood: Callable[[], None]) -> None:
        """Use the given runtime rules; *on_flood* is called when a flood pattern takes effect."""
        self.rules = rules
        self._on_flood = on_flood
        self._events = events
        self._rng = rng

    def apply_rewrites(self, message: OutboxMessage, options: DeliverOptions) -> OutboxMessage:
        """Return *message* with the rewrite rules applied, for this attempt only.

        Raises:
            HostFailure: The rewritten message is invalid.
        """
        rewrite_result = rewrite(self.rules, message.envelope, message.recipient, tags=message.tags)
        if rewrite_result is None:
            return message
        properties = {**rewrite_result.properties, "tags": list(rewrite_result.tags)}
        try:
            changed_message = apply_outbox_changes(
                message, properties, envelope=rewrite_result.envelope, recipient=rewrite_result.recipient
            )
            parse_envelope(changed_message, options)
            return changed_message
        except BadMessage as error:
            raise HostFailure(
                _make_rewrite_failure_result(f"{error} (by rule {', '.join(rewrite_result.rules)})")
            ) from error
        except HostFailure as failure:  # invalid address
            result = replace(failure.result, state="rewrite", code=451, status="4.3.5", final=False)
            raise HostFailure(result) from failure

    def check_recipient(self, recipient: Address, sender_domain: str, message: OutboxMessage) -> AttemptResult | None:
        """Return a failure if *recipient* is suppressed or matches a forced error, otherwise ``None``."""
        suppression = find_suppression(
            self.rules,
            recipient,
            sender_domain=sender_domain,
            tags=message.tags,
            list_name=message.properties.get("list"),
        )
        if suppression is not None:
            # A bounce would reveal unsubscribed members to the list's posters.
            is_for_list = (suppression.tag or "").startswith(LIST_TAG_PREFIX)
            return AttemptResult(
                state="suppression",
                result="error",
                code=550,
                status="5.7.1",
                description=describe_for_sender(suppression),
                final=True,
                suppress_dsn=is_for_list,
                reason="suppressed for this list" if is_for_list else "",
            )
        forced_error = find_forced_error(self.rules, recipient, sender_domain=sender_domain, tags=message.tags)
        if forced_error is None:
            return None
        return AttemptResult(
            state="process",
            result="error",
            code=forced_error.code,
            status=forced_error.status,
            description=forced_error.text,
            final=forced_error.code >= 500,
        )

    def check_pause(
        self, path: DeliveryPath, sender_domain: str, message: OutboxMessage, now: datetime
    ) -> Postponed | None:
        """Return a postponement if delivery of the message is paused, otherwise ``None``."""
        rules = self.rules
        pause = find_pause(
            rules,
            path,
            tags=message.tags,
            sender_domain=sender_domain,
            sender=message.envelope.lower(),
        )
        if pause is None:
            return None
        wait_s = self._compute_pause_delay_s(pause, now)
        site = path.site or path.domain
        return Postponed(wait_s, "pause", site=site, source=path.source, route=path.route, is_held=not pause.automatic)

    def _compute_pause_delay_s(self, pause: Pause, now: datetime) -> float:
        if pause.expires_at is None or pause.expires_at - now > timedelta(days=1):
            return PAUSE_RECHECK_S * self._rng.uniform(0.9, 1.1)
        remaining_s = max(0.0, (pause.expires_at - now).total_seconds())
        # Delay queues have one-second resolution, so add a second to return after the pause expires.
        return remaining_s + 1.0 + self._rng.uniform(0.0, min(remaining_s * RESUME_JITTER, MAX_RESUME_JITTER_S))

    def apply_to_reply(self, result: AttemptResult, path: DeliveryPath, message: OutboxMessage) -> AttemptResult:
        """Trigger matching flood patterns and return *result* as modified by response patterns."""
        if result.peer is None and result.state != "connect":
            return result
        self._check_flood_patterns(result, path, message)
        rules = self.rules
        pattern = find_response_pattern(
            rules,
            path,
            code=result.code,
            status=result.status,
            text=result.description,
            state=result.state,
            tags=message.tags,
        )
        if pattern is None:
            return result
        changes = dict(pattern.properties)
        if pattern.add_tags:
            changes["tags"] = list(dict.fromkeys((*message.tags, *pattern.add_tags)))
        result = replace(result, changes=changes)
        match pattern.action:
            case "retry":
                return replace(result, final=False, try_next_source=False, retry_after_s=pattern.delay_s)
            case "fail":
                return replace(result, final=True, try_next_source=False)
            case "other-source":
                return replace(result, try_next_source=True)
        return result

    def _check_flood_patterns(self, result: AttemptResult, path: DeliveryPath, message: OutboxMessage) -> None:
        rules = self.rules
        pattern = find_flood_pattern(rules, path, code=result.code, status=result.status, text=result.description)
        if pattern is None or path.site is None:
            return
        FLOODS.inc()
        if react_to_flood(rules, pattern, path):
            self._on_flood()
        self._events.write(
            DELIVERY_FLOOD,
            pattern=pattern.id,
            message_id=message.message_id,
            copy_id=message.copy_id,
            site=path.site,
            egress_source=path.source,
            reply_code=result.code,
            enhanced_code=result.status,
            reply_text=result.description,
        )


def _make_rewrite_failure_result(description: str) -> AttemptResult:
    return AttemptResult(state="rewrite", result="error", code=451, status="4.3.5", description=description)
