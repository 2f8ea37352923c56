"""Which failures of a combined transaction are sent again at once."""

from types import SimpleNamespace

import pytest

from mtaq.deliver.attempt_result import AttemptResult
from mtaq.deliver.routing.router import Route
from mtaq.deliver.scheduler.resend import plan_resend

pytestmark = pytest.mark.compiled


@pytest.mark.parametrize(("is_lmtp", "resent"), [(False, 2), (True, 0)], ids=["smtp", "lmtp"])
def test_multi_recipient_failure_after_final_dot_is_resent_individually_for_smtp_but_not_lmtp(is_lmtp, resent):
    results = [
        AttemptResult(state="message", result="error", code=452, status="4.2.2", description="Mailbox full"),
        AttemptResult(state="message", result="error", code=550, status="5.1.1", description="No user", final=True),
    ]
    jobs = [SimpleNamespace(deadline=60.0, is_last_attempt=False) for _ in results]
    plan = plan_resend(jobs, results, Route("mailboxes", (), 24, is_lmtp=is_lmtp), 0.0)
    assert (len(plan.alone), len(plan.together)) == (resent, 0)
