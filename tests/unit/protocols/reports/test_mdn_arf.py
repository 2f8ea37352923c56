"""Parsing disposition notifications (MDN) and feedback reports (ARF)."""

from __future__ import annotations

from tests.unit.protocols.reports.mails import mixed, part, read


def mdn(fields: str) -> dict[str, object] | None:
    return read(mixed(part("text/plain", "read"), part("message/disposition-notification", fields)))


def arf(fields: str) -> dict[str, object] | None:
    original = part("message/rfc822", "Message-ID: <o@local.example>\r\n\r\nbody\r\n")
    return read(mixed(part("text/plain", "spam"), part("message/feedback-report", fields), original))


def test_mdn_disposition_is_split_into_its_parts() -> None:
    """See RFC 8098 §3.2.6."""
    report = mdn(
        "Reporting-UA: pc.example; Reader 1.1\r\nFinal-Recipient: rfc822;joe@example.com\r\n"
        "Original-Message-ID: <17@local.example>\r\n"
        "Disposition: manual-action/MDN-sent-automatically; Displayed/error,Expired\r\nError: odd\r\n"
    )
    assert report == {
        "type": "mdn",
        "reporting-ua": "pc.example; Reader 1.1",
        "final-recipient": "joe@example.com",
        "original-message-id": "<17@local.example>",
        "disposition": "displayed",
        "action-mode": "manual-action",
        "sending-mode": "mdn-sent-automatically",
        "modifiers": ["error", "expired"],
        "error": ["odd"],
    }


def test_nonstandard_mdn_disposition_is_kept_verbatim() -> None:
    assert mdn("Disposition: seen\r\n") == {"type": "mdn", "disposition": "seen"}


def test_mdn_without_recipient_or_disposition_is_not_a_report() -> None:
    assert mdn("Reporting-UA: x\r\n") is None


def test_arf_complaint_fields_are_normalized() -> None:
    report = arf(
        "Feedback-Type: Abuse\r\nUser-Agent: X/1\r\nVersion: 1\r\nOriginal-Mail-From: <a@local.example>\r\n"
        "Original-Rcpt-To: <b@isp.example>\r\nOriginal-Rcpt-To: <c@isp.example>\r\nSource-IP: 192.0.2.1 (name)\r\n"
        "Reporting-MTA: dns; mx.isp.example\r\nX-Own: yes\r\nRecipients: all\r\n"
    )
    assert report == {
        "type": "arf",
        "feedback-type": "abuse",
        "user-agent": "X/1",
        "version": "1",
        "original-mail-from": "a@local.example",
        "original-rcpt-to": ["b@isp.example", "c@isp.example"],
        "source-ip": "192.0.2.1",
        "reporting-mta": "mx.isp.example",
        "x-own": "yes",
        "original": {"message-id": "<o@local.example>"},
    }


def test_arf_auth_failure_fields_are_parsed() -> None:
    """See RFC 6591."""
    report = arf("Feedback-Type: auth-failure\r\nReported-Domain: local.example\r\n\r\nAuth-Failure: DMARC\r\n")
    assert report is not None
    assert (report["auth-failure"], report["reported-domain"]) == ("dmarc", ["local.example"])


def test_arf_without_feedback_fields_is_not_a_report() -> None:
    assert arf("X: y\r\n") is None
    assert arf("") is None


def test_arf_field_and_value_counts_are_capped() -> None:
    report = arf(
        "Feedback-Type: abuse\r\n" + "Reported-URI: x\r\n" * 300 + "".join(f"X-{n}: y\r\n" for n in range(300))
    )
    assert report is not None
    assert len(report["reported-uri"]) == 100  # type: ignore[arg-type]  # a list, by the docs
    assert len(report) <= 102
