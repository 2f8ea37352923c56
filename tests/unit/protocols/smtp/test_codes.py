"""The predefined SMTP replies."""

from __future__ import annotations

import re

import pytest

from mtaq.model.reply import Reply
from mtaq.protocols.smtp import codes

pytestmark = pytest.mark.compiled

READY = {name: value for name, value in vars(codes).items() if isinstance(value, Reply)}


def test_enhanced_status_class_matches_reply_code() -> None:
    """See RFC 2034 §4."""
    assert len(READY) > 30
    for name, ready in READY.items():
        if ready.status is None:
            assert name in ("START_INPUT", "BAD_HELO")
        else:
            assert re.fullmatch(rf"{ready.code // 100}\.\d\.\d{{1,2}}", ready.status), name


def test_replies_are_ascii_and_within_line_limit() -> None:
    """See RFC 5321 §4.5.3.1.5."""
    for ready in READY.values():
        assert ready.wire.isascii()
        assert len(ready.wire) <= 512
