"""Verify DKIM signatures (RFC 6376).

``find_signatures`` parses and hashes, which is the expensive part; ``check_dkim`` fetches all keys at once and
verifies. Each signature gets its own result, and one that cannot be evaluated never passes. Alignment with the From
domain is left to DMARC.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from mtaq.mailauth.asking import Steps
from mtaq.mailauth.dkim_key import verified
from mtaq.mailauth.dkim_message import SignedMessage
from mtaq.mailauth.dkim_signature import Named, Signature, Unusable, name_signature, read_dkim_signature
from mtaq.mailauth.dkim_tags import TagError, parse_tags
from mtaq.mailauth.verdict import Verdict, Word
from mtaq.model.dns import DnsAnswer, Question

#: Only the topmost signatures are checked. Legitimate mail has two or three, and each may need a DNS lookup.
MAX_SIGNATURES = 8
#: RFC 6008 §4: the minimum prefix of ``b=`` that identifies a signature.
_B_OCTETS = 8


@dataclass(frozen=True, slots=True)
class Candidate:
    """A parsed signature, before its key is fetched.

    Attributes:
        signature: ``None`` if it is already known to be invalid.
        digest: The SHA-256 of the signed data.
        caveat: Why it must not pass even if it verifies.
        error: Why it is invalid regardless of the key.
    """

    named: Named
    signature: Signature | None = None
    digest: bytes = b""
    caveat: str | None = None
    unusable: Unusable | None = None


@dataclass(frozen=True, slots=True)
class Signatures:
    """The DKIM signatures of a message.

    Attributes:
        candidates: The signatures to verify, in header order.
        ignored: The number of signatures beyond ``MAX_SIGNATURES``.
    """

    candidates: tuple[Candidate, ...] = ()
    ignored: int = 0


@dataclass(frozen=True, slots=True)
class SignatureResult:
    """The result for one signature.

    Attributes:
        b: A prefix of ``b=`` that identifies the signature (RFC 6008).
        reason: Why it did not pass; ``None`` if it passed.
    """

    word: Word
    named: Named
    b: str = ""
    reason: str | None = None


@dataclass(frozen=True, slots=True)
class DkimResult:
    """The signatures' results in header order. Those beyond ``MAX_SIGNATURES`` share one final result."""

    signatures: tuple[SignatureResult, ...] = ()

    def domains(self) -> list[tuple[str, Word]]:
        """Return each signature's domain (A-labels; empty if invalid) and result, for DMARC."""
        return [(signature.named.domain, signature.word) for signature in self.signatures]

    def to_json(self) -> Sequence[dict[str, Any]]:
        """Return one ``checks[]`` entry per signature, or a single ``none`` entry."""
        return [_to_json(signature) for signature in self.signatures] or [{"dkim": "none"}]

    def verdicts(self) -> Sequence[Verdict]:
        """Return the Authentication-Results entries (RFC 8601 §2.7.1)."""
        return [_verdict(signature) for signature in self.signatures] or [Verdict("dkim", "none")]


def find_signatures(message: SignedMessage) -> Signatures:
    """Parse and hash the signatures of *message*. Never raises."""
    places = message.index.get(b"dkim-signature", ())
    read = [_read(message, place) for place in places[:MAX_SIGNATURES]]
    message.hash_bodies(
        (signature.canonicalization.relaxed_body, signature.length)
        for _, signature in read
        if isinstance(signature, Signature)
    )
    candidates = [
        _candidate(message, place, named, signature) for place, (named, signature) in zip(places, read, strict=False)
    ]
    return Signatures(tuple(candidates), max(len(places) - MAX_SIGNATURES, 0))


def _read(message: SignedMessage, place: int) -> tuple[Named, Signature | Unusable]:
    named = Named()
    try:
        tags = parse_tags(message.fields[place].value)
        named = name_signature(tags)
        if message.problem is not None:
            return named, Unusable("neutral", message.problem)
        return named, read_dkim_signature(tags, named)
    except TagError as error:
        return named, Unusable("neutral", f"the signature is malformed: {error}")
    except Unusable as error:
        return named, error


def _candidate(message: SignedMessage, place: int, named: Named, signature: Signature | Unusable) -> Candidate:
    if isinstance(signature, Unusable):
        return Candidate(named, unusable=signature)
    relaxed_header, relaxed_body = signature.canonicalization
    body_hash = message.body_hash(relaxed=relaxed_body, length=signature.length)
    if body_hash is None:
        return Candidate(named, unusable=Unusable("fail", "the body is shorter than l= says"))
    if body_hash != signature.body_hash:
        return Candidate(named, unusable=Unusable("fail", "the body is not the one that was signed"))
    digest = message.signed_hash(place, signature.names, relaxed=relaxed_header)
    return Candidate(named, signature, digest, _caveat(message, signature))


def _caveat(message: SignedMessage, signature: Signature) -> str | None:
    """Describe any unsigned content that a third party could have added, or return ``None``."""
    if message.count(b"from") > signature.names.count(b"from"):  # RFC 6376 §8.15
        return "there is a From that is not signed"
    size_bytes = message.body_size(relaxed=signature.canonicalization.relaxed_body)
    if signature.length is not None and signature.length < size_bytes:  # RFC 6376 §8.2
        return f"{size_bytes - signature.length} octets of the body are not signed (l=)"
    return None


def check_dkim(signatures: Signatures, *, now: datetime) -> Steps[DkimResult]:
    """Verify *signatures*, fetching all keys in one batch."""
    names = dict.fromkeys(
        candidate.named.key_name for candidate in signatures.candidates if candidate.signature is not None
    )
    answers = dict(zip(names, (yield [Question(name, "TXT") for name in names]), strict=True)) if names else {}
    results = [_result(candidate, answers, now) for candidate in signatures.candidates]
    beginnings = _beginnings([candidate.named.b for candidate in signatures.candidates])
    told = [
        SignatureResult(word, candidate.named, b, reason)
        for candidate, (word, reason), b in zip(signatures.candidates, results, beginnings, strict=True)
    ]
    if signatures.ignored:
        told.append(
            SignatureResult("policy", Named(), reason=f"{signatures.ignored} more signatures were not looked at")
        )
    return DkimResult(tuple(told))


def _result(candidate: Candidate, answers: Mapping[str, DnsAnswer], now: datetime) -> tuple[Word, str | None]:
    signature = candidate.signature
    if signature is None:
        assert candidate.unusable is not None
        return candidate.unusable.word, candidate.unusable.reason
    answer = answers[candidate.named.key_name]
    try:
        verified(candidate.named, answer, signature.value, candidate.digest, exact_domain=signature.exact_domain)
    except Unusable as unusable:
        return unusable.word, unusable.reason
    caveat = candidate.caveat or signature.untimely(now)
    return ("policy", caveat) if caveat else ("pass", None)


def _beginnings(values: Sequence[str]) -> list[str]:
    """Truncate *values* to a common length that keeps them distinct (RFC 6008 §4)."""
    different = len({*values})
    size = _B_OCTETS
    while len({value[:size] for value in values}) < different:
        size *= 2
    return [value[:size] for value in values]


def _properties(signature: SignatureResult) -> Iterator[tuple[str, str, str]]:
    """Yield the JSON key, RFC 8601 name and value of each property."""
    named = signature.named
    yield "domain", "header.d", named.domain
    yield "selector", "header.s", named.selector
    # RFC 6376 §3.5: i= defaults to "@" followed by d=.
    yield "header.i", "header.i", named.identity or (named.domain and "@" + named.domain)
    yield "header.b", "header.b", signature.b
    yield "algorithm", "header.a", named.algorithm


def _to_json(signature: SignatureResult) -> dict[str, Any]:
    item = {"dkim": signature.word} | {ours: value for ours, _, value in _properties(signature) if value}
    return item if signature.reason is None else item | {"reason": signature.reason}


def _verdict(signature: SignatureResult) -> Verdict:
    properties = tuple((theirs, value) for _, theirs, value in _properties(signature) if value)
    return Verdict("dkim", signature.word, signature.reason, properties)
