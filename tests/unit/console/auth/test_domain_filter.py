"""Message traces for domain-restricted users."""

from __future__ import annotations

from mtaq.console.auth.domain_filter import filter_trace


def test_copy_to_other_domain_is_hidden_from_restricted_user() -> None:
    """A script may copy a message to a foreign address. Only the sender's domain sees that copy."""
    sender = "ada@example.org"
    attempt = {"event": "delivery.delivered", "message_id": "a.1", "attempt": 1, "reverse_path": sender}
    records = [
        attempt | {"forward_path": "board@example.com"},
        attempt | {"forward_path": "patient@clinic.example"},
        {"message_id": "a.1", "attempt": 1, "pieces": ["RCPT TO:<patient@clinic.example>"]},
    ]
    assert filter_trace(records, ["example.com"], sender) == records[:1]
    assert filter_trace(records, ["example.org"], sender) == records
