"""Test DKIM end to end: sign a sample with our signer, and verify it against DNS with dkimpy."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

import dkim

from mtaq.admin.diagnostics.dkim_record import check_dkim_record
from mtaq.admin.diagnostics.finding import ERROR, OK, WARNING, Finding
from mtaq.admin.diagnostics.txt_records import format_txt
from mtaq.model.dns import DnsAnswer
from mtaq.protocols.mailauth.dkim_message import SignedMessage
from mtaq.protocols.mailauth.dkim_sign import Signer, build_signatures
from mtaq.protocols.mailauth.dkim_sign_key import load_key
from mtaq.protocols.smtp.grammar import to_a_label_domain
from mtaq.rules.types.dkim import DkimKey, build_txt_record


def check_signing_key(answer: DnsAnswer, key: DkimKey, now: datetime) -> Finding:
    """Check that receivers can verify this key's signatures against its TXT record. Call this in a thread."""
    state, finding = check_dkim_record(answer, key)
    if state == "found" and not _verify_sample(key, b"".join(answer.records[0]), now):
        record = format_txt(key.id, build_txt_record(key.pem))
        finding = Finding(
            ERROR, "dkimpy cannot verify a test signature against the published record", records=(record,)
        )
    if finding.severity is OK:
        return Finding(OK, "a test signature verifies against the published key")
    if key.starts_at is not None and key.starts_at > now:
        return replace(finding, severity=WARNING, text=f"{finding.text} (signing starts on {key.starts_at:%Y-%m-%d})")
    return finding


def _verify_sample(key: DkimKey, record: bytes, now: datetime) -> bool:
    domain = to_a_label_domain(key.domain)
    sample = f"From: postmaster@{domain}\r\nSubject: DKIM test\r\n\r\nThis message is never sent.\r\n".encode()
    signer = Signer(domain=domain, selector=key.selector, key=load_key(key.pem))
    [signature] = build_signatures(SignedMessage(sample), [signer], now=now)
    try:
        return bool(dkim.DKIM(signature + sample).verify(dnsfunc=lambda name, timeout: record))
    except dkim.DKIMException:
        return False
