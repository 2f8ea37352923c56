"""What the feedback features do with an outcome before it is journaled."""

from __future__ import annotations

from mtaq.deliver.attempt_result import AttemptResult
from mtaq.deliver.preparation import DeliveryAttempt
from mtaq.deliver.routing.router import Router
from mtaq.feedback.outgoing import OutgoingFeedback
from mtaq.feedback.records import Feedback
from mtaq.model.outcome import AttemptOutcome
from mtaq.rules.types.route import LMTP_SITE_PREFIX


def apply_feedback(
    feedback: OutgoingFeedback, router: Router, attempt: DeliveryAttempt, result: AttemptResult, outcome: AttemptOutcome
) -> None:
    """Hide the unsubscribe link in the outcome's DSN, and report a recipient that a server says does not exist."""
    message = attempt.claimed.message
    if outcome.dsn is not None and (link_start := feedback.find_link_start(message)):
        outcome.dsn["mask"] = link_start
    is_permanent = result.final and result.has_remote_reply and (result.code or 0) >= 500
    if is_permanent and outcome.result.get("category") == "bad-mailbox":
        rejection = Feedback("bounce", result.description, result.code, result.status, "bad-mailbox")
        is_lmtp, is_from_mx = result.site.startswith(LMTP_SITE_PREFIX), not router.is_smarthost_site(result.site)
        feedback.handle_rejection(message, attempt.message, rejection, is_lmtp=is_lmtp, is_from_mx=is_from_mx)
