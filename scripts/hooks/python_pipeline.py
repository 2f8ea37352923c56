"""Example Python pipeline steps, to copy and adapt.

    smtp-pipeline: python://python_pipeline:drop_out_of_office,python://python_pipeline:mark

The directory of this file must be in mtaq's ``PYTHONPATH``.
"""

from __future__ import annotations

from mtaq.hooks import Decision, Message, accept, drop


def drop_out_of_office(message: Message) -> Decision:
    """Accept automatic replies (RFC 3834 §5) with 250, but discard them."""
    return drop() if message.email().get("Auto-Submitted", "").lower() == "auto-replied" else accept()


def mark(message: Message) -> None:
    """Prepend a header, leaving the received content unchanged."""
    message.content = b"X-Passed: mark\r\n" + message.content
