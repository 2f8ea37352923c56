"""Check that a DKIM record in DNS matches our signing key."""

from __future__ import annotations

from typing import Literal, NamedTuple

from mtaq.admin.diagnostics.finding import ERROR, OK, WARNING, Finding
from mtaq.admin.diagnostics.txt_records import format_txt
from mtaq.model.dns import DnsAnswer, DnsStatus
from mtaq.protocols.mailauth.dkim_key import parse_key_record, parse_keys
from mtaq.protocols.mailauth.dkim_signature import VerificationError
from mtaq.rules.types.dkim import DkimKey, build_txt_record

DkimState = Literal["found", "differs", "missing", "unknown"]
"""These values are part of the REST API."""


class DkimRecordCheck(NamedTuple):
    """The result of a DKIM record check."""

    state: DkimState
    finding: Finding


def check_dkim_record(answer: DnsAnswer, key: DkimKey | None) -> DkimRecordCheck:
    """Check that a selector's TXT record matches the signing key or, if no key is given, that it is usable.

    Loading an RSA key is slow, so call this in a thread.
    """
    if answer.status is DnsStatus.FAILED:
        return DkimRecordCheck("unknown", Finding(WARNING, f"DNS lookup failed: {answer.reason}"))
    expected_record = build_txt_record(key.pem) if key else ""

    def make_failed_check(state: DkimState, text: str) -> DkimRecordCheck:
        return DkimRecordCheck(
            state, Finding(ERROR, text, records=(format_txt(key.id, expected_record),) if key else ())
        )

    if answer.status is not DnsStatus.RECORDS:
        return make_failed_check("missing", "no DKIM record is published, so receivers treat the mail as unsigned")
    if len(answer.records) > 1:  # the result is undefined (RFC 6376 §3.6.2.2)
        return make_failed_check(
            "differs", f"the selector has {len(answer.records)} TXT records; there must be only one"
        )
    algorithm = key.algorithm if key else _get_published_algorithm(b"".join(answer.records[0]))
    try:
        [published_key] = parse_keys(answer, algorithm)
    except VerificationError as error:
        return make_failed_check("differs", f"the record is unusable: {error}")
    if key and published_key.key != parse_key_record(expected_record.encode(), algorithm).key:
        return make_failed_check("differs", "the published key does not match the signing key")
    if published_key.testing:
        text = "published in test mode (t=y), so receivers may treat the mail as unsigned"
        return DkimRecordCheck("found", Finding(WARNING, text))
    return DkimRecordCheck("found", Finding(OK, "the published key matches the signing key" if key else "published"))


def _get_published_algorithm(record: bytes) -> str:
    tags = b"".join(record.split()).lower().split(b";")
    return "ed25519-sha256" if b"k=ed25519" in tags else "rsa-sha256"
