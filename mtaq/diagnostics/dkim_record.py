"""Check that a DKIM record in DNS matches our signing key."""

from __future__ import annotations

from typing import Literal, NamedTuple

from mtaq.diagnostics.finding import ERROR, OK, WARNING, Finding
from mtaq.diagnostics.txt_records import format_txt
from mtaq.mailauth.dkim_key import keys_in, read_key
from mtaq.mailauth.dkim_signature import Unusable
from mtaq.model.dns import DnsAnswer, Found
from mtaq.state.kinds.dkim import DkimKey, record_of

DkimState = Literal["found", "differs", "missing", "unknown"]
"""These values are part of the REST API."""


class DkimRecordCheck(NamedTuple):
    """The result of a DKIM record check."""

    state: DkimState
    finding: Finding


def check_dkim_record(answer: DnsAnswer, key: DkimKey | None) -> DkimRecordCheck:
    """Compare a selector's TXT lookup with *key*. Without a key, only check that the record is usable.

    Loading an RSA key is slow, so call this in a thread.
    """
    if answer.found is Found.FAILED:
        return DkimRecordCheck("unknown", Finding(WARNING, f"DNS lookup failed: {answer.reason}"))
    expected = record_of(key.pem) if key else ""

    def fail(state: DkimState, text: str) -> DkimRecordCheck:
        return DkimRecordCheck(state, Finding(ERROR, text, records=(format_txt(key.id, expected),) if key else ()))

    if answer.found is not Found.RECORDS:
        return fail("missing", "no DKIM record is published, so receivers treat the mail as unsigned")
    if len(answer.records) > 1:  # the result is undefined (RFC 6376 §3.6.2.2)
        return fail("differs", f"the selector has {len(answer.records)} TXT records; there must be only one")
    algorithm = key.algorithm if key else _published_algorithm(b"".join(answer.records[0]))
    try:
        [published] = keys_in(answer, algorithm)
    except Unusable as error:
        return fail("differs", f"the record is unusable: {error}")
    if key and published.key != read_key(expected.encode(), algorithm).key:
        return fail("differs", "the published key does not match the signing key")
    if published.testing:
        text = "published in test mode (t=y), so receivers may treat the mail as unsigned"
        return DkimRecordCheck("found", Finding(WARNING, text))
    return DkimRecordCheck("found", Finding(OK, "the published key matches the signing key" if key else "published"))


def _published_algorithm(record: bytes) -> str:
    tags = b"".join(record.split()).lower().split(b";")
    return "ed25519-sha256" if b"k=ed25519" in tags else "rsa-sha256"
