"""Reporting of spam filter results."""

from __future__ import annotations

import pytest

from mtaq.protocols.mailauth.authres import format_authres
from mtaq.protocols.mailauth.spam import SpamResult


def test_result_is_formatted_as_x_spam_authentication_result() -> None:
    result = SpamResult.from_score("spam", "rspamd", score=7.1004, threshold=5, rules=["A"], action="reject")
    assert format_authres("mx.test", result.verdicts()) == (
        b"Authentication-Results: mx.test;\r\n x-spam=spam policy.score=7.1 policy.threshold=5\r\n"
    )
    silent = SpamResult("temperror", "rspamd", reason="the spam filter is unavailable")
    assert b'x-spam=temperror reason="the spam filter is unavailable"' in format_authres("mx.test", silent.verdicts())


@pytest.mark.parametrize("number", [float("nan"), float("inf"), float("-inf")])
def test_non_finite_score_or_threshold_is_rejected(number: float) -> None:
    """JSON cannot represent NaN or infinity."""
    with pytest.raises(ValueError, match="not a finite number"):
        SpamResult.from_score("ham", "rspamd", score=number, threshold=5, rules=[])
    with pytest.raises(ValueError, match="not a finite number"):
        SpamResult.from_score("ham", "rspamd", score=5, threshold=number, rules=[])
