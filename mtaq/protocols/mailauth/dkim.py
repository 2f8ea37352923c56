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

from mtaq.model.dns import DnsAnswer, DnsQuery
from mtaq.protocols.mailauth.dkim_key import verify_signature
from mtaq.protocols.mailauth.dkim_message import SignedMessage
from mtaq.protocols.mailauth.dkim_signature import (
    Signature,
    SignatureId,
    VerificationError,
    identify_signature,
    parse_dkim_signature,
)
from mtaq.protocols.mailauth.dkim_tags import TagError, parse_tags
from mtaq.protocols.mailauth.lookup import DnsSteps
from mtaq.protocols.mailauth.verdict import AuthResult, Verdict

#: Only the topmost signatures are checked. Legitimate mail has two or three, and each may need a DNS lookup.
MAX_SIGNATURES = 8
#: RFC 6008 §4: the minimum prefix of ``b=`` that identifies a signature.
_MIN_B_PREFIX_LENGTH = 8


@dataclass(frozen=True, slots=True)
class SignatureCandidate:
    """A parsed signature, before its key is fetched.

    Attributes:
        signature: ``None`` if it is already known to be invalid.
        digest: The SHA-256 of the signed data.
        caveat: A reason to report ``policy`` instead of ``pass`` even if the signature is cryptographically valid.
        error: Why it is invalid regardless of the key.
    """

    signature_id: SignatureId
    signature: Signature | None = None
    digest: bytes = b""
    caveat: str | None = None
    error: VerificationError | None = None


@dataclass(frozen=True, slots=True)
class DkimSignatures:
    """The DKIM signatures of a message.

    Attributes:
        candidates: The signatures to verify, in header order.
        ignored: The number of signatures beyond ``MAX_SIGNATURES``.
    """

    candidates: tuple[SignatureCandidate, ...] = ()
    ignored: int = 0


@dataclass(frozen=True, slots=True)
class SignatureResult:
    """The result for one signature.

    Attributes:
        b: A prefix of ``b=`` that identifies the signature (RFC 6008).
        reason: Why it did not pass; ``None`` if it passed.
    """

    result: AuthResult
    signature_id: SignatureId
    b: str = ""
    reason: str | None = None


@dataclass(frozen=True, slots=True)
class DkimResult:
    """The results of a message's DKIM signatures, in header order.

    Signatures beyond ``MAX_SIGNATURES`` are reported together in one last result.
    """

    signatures: tuple[SignatureResult, ...] = ()

    def domains(self) -> list[tuple[str, AuthResult]]:
        """Return each signature's domain (A-labels; empty if invalid) and result, for DMARC."""
        return [(signature.signature_id.domain, signature.result) for signature in self.signatures]

    def to_json(self) -> Sequence[dict[str, Any]]:
        """Return one ``checks[]`` entry per signature, or a single ``none`` entry."""
        return [_to_json(signature) for signature in self.signatures] or [{"dkim": "none"}]

    def verdicts(self) -> Sequence[Verdict]:
        """Return the Authentication-Results entries (RFC 8601 §2.7.1)."""
        return [_build_verdict(signature) for signature in self.signatures] or [Verdict("dkim", "none")]


def find_signatures(message: SignedMessage) -> DkimSignatures:
    """Parse and hash the signatures of *message*. Never raises."""
    indexes = message.index.get(b"dkim-signature", ())
    parsed_signatures = [_parse_signature(message, index) for index in indexes[:MAX_SIGNATURES]]
    message.hash_bodies(
        (signature.canonicalization.relaxed_body, signature.length)
        for _, signature in parsed_signatures
        if isinstance(signature, Signature)
    )
    candidates = [
        _build_candidate(message, index, signature_id, signature)
        for index, (signature_id, signature) in zip(indexes, parsed_signatures, strict=False)
    ]
    return DkimSignatures(tuple(candidates), max(len(indexes) - MAX_SIGNATURES, 0))


def _parse_signature(message: SignedMessage, index: int) -> tuple[SignatureId, Signature | VerificationError]:
    signature_id = SignatureId()
    try:
        tags = parse_tags(message.fields[index].value)
        signature_id = identify_signature(tags)
        if message.problem is not None:
            return signature_id, VerificationError("neutral", message.problem)
        return signature_id, parse_dkim_signature(tags, signature_id)
    except TagError as error:
        return signature_id, VerificationError("neutral", f"malformed signature: {error}")
    except VerificationError as error:
        return signature_id, error


def _build_candidate(
    message: SignedMessage, index: int, signature_id: SignatureId, signature: Signature | VerificationError
) -> SignatureCandidate:
    if isinstance(signature, VerificationError):
        return SignatureCandidate(signature_id, error=signature)
    relaxed_header, relaxed_body = signature.canonicalization
    body_hash = message.body_hash(relaxed=relaxed_body, length=signature.length)
    if body_hash is None:
        return SignatureCandidate(
            signature_id, error=VerificationError("fail", "the body is shorter than the signed length (l=)")
        )
    if body_hash != signature.body_hash:
        return SignatureCandidate(signature_id, error=VerificationError("fail", "body hash mismatch"))
    digest = message.hash_signed_headers(index, signature.signed_headers, relaxed=relaxed_header)
    return SignatureCandidate(signature_id, signature, digest, _find_unsigned_content(message, signature))


def _find_unsigned_content(message: SignedMessage, signature: Signature) -> str | None:
    """Describe any unsigned content that a third party could have added, or return ``None``."""
    if message.count(b"from") > signature.signed_headers.count(b"from"):  # RFC 6376 §8.15
        return "the message has an additional, unsigned From header"
    size_bytes = message.body_size(relaxed=signature.canonicalization.relaxed_body)
    if signature.length is not None and signature.length < size_bytes:  # RFC 6376 §8.2
        return f"{size_bytes - signature.length} bytes of the body are unsigned (l=)"
    return None


def check_dkim(signatures: DkimSignatures, *, now: datetime) -> DnsSteps[DkimResult]:
    """Verify *signatures*, fetching all keys in one batch."""
    key_names = dict.fromkeys(
        candidate.signature_id.key_name for candidate in signatures.candidates if candidate.signature is not None
    )
    answers = (
        dict(zip(key_names, (yield [DnsQuery(name, "TXT") for name in key_names]), strict=True)) if key_names else {}
    )
    results = [_verify_candidate(candidate, answers, now) for candidate in signatures.candidates]
    prefixes = _truncate_to_unique_prefixes([candidate.signature_id.b for candidate in signatures.candidates])
    signature_results = [
        SignatureResult(result, candidate.signature_id, b, reason)
        for candidate, (result, reason), b in zip(signatures.candidates, results, prefixes, strict=True)
    ]
    if signatures.ignored:
        signature_results.append(
            SignatureResult("policy", SignatureId(), reason=f"{signatures.ignored} more signatures were not checked")
        )
    return DkimResult(tuple(signature_results))


def _verify_candidate(
    candidate: SignatureCandidate, answers: Mapping[str, DnsAnswer], now: datetime
) -> tuple[AuthResult, str | None]:
    signature = candidate.signature
    if signature is None:
        assert candidate.error is not None
        return candidate.error.result, candidate.error.reason
    answer = answers[candidate.signature_id.key_name]
    try:
        verify_signature(
            candidate.signature_id, answer, signature.value, candidate.digest, exact_domain=signature.exact_domain
        )
    except VerificationError as error:
        return error.result, error.reason
    caveat = candidate.caveat or signature.time_error(now)
    return ("policy", caveat) if caveat else ("pass", None)


def _truncate_to_unique_prefixes(values: Sequence[str]) -> list[str]:
    """Shorten the ``b=`` values to equal-length prefixes that are still distinct (RFC 6008 §4)."""
    distinct_count = len({*values})
    prefix_length = _MIN_B_PREFIX_LENGTH
    while len({value[:prefix_length] for value in values}) < distinct_count:
        prefix_length *= 2
    return [value[:prefix_length] for value in values]


def _iter_properties(signature: SignatureResult) -> Iterator[tuple[str, str, str]]:
    """Yield (JSON key, Authentication-Results property name, value) for each property of a signature."""
    signature_id = signature.signature_id
    yield "domain", "header.d", signature_id.domain
    yield "selector", "header.s", signature_id.selector
    # RFC 6376 §3.5: i= defaults to "@" followed by d=.
    yield "header.i", "header.i", signature_id.identity or (signature_id.domain and "@" + signature_id.domain)
    yield "header.b", "header.b", signature.b
    yield "algorithm", "header.a", signature_id.algorithm


def _to_json(signature: SignatureResult) -> dict[str, Any]:
    item = {"dkim": signature.result} | {json_key: value for json_key, _, value in _iter_properties(signature) if value}
    return item if signature.reason is None else item | {"reason": signature.reason}


def _build_verdict(signature: SignatureResult) -> Verdict:
    properties = tuple((property_name, value) for _, property_name, value in _iter_properties(signature) if value)
    return Verdict("dkim", signature.result, signature.reason, properties)
