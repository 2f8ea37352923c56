"""Parse and hash a message's ARC sets, and check the chain's structure (RFC 8617 §4, §5.2 steps 1 to 3).

No keys are needed yet. A single duplicate, missing or malformed header invalidates the whole chain.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections.abc import Sequence
from dataclasses import dataclass

from mtaq.protocols.mailauth.dkim_canonical import CRLF, RawField, canonicalize_field, strip_signature_value
from mtaq.protocols.mailauth.dkim_message import SignedMessage
from mtaq.protocols.mailauth.dkim_signature import (
    Signature,
    SignatureId,
    VerificationError,
    identify_signature,
    parse_algorithm,
    parse_signature,
)
from mtaq.protocols.mailauth.dkim_tags import (
    TagError,
    get_required_tag,
    parse_base64_tag,
    parse_name_tag,
    parse_number_tag,
    parse_tags,
)

#: RFC 8617 §4.2.1.
MAX_INSTANCES = 50

_RESULTS_HEADER, _SIGNATURE_HEADER, _SEAL_HEADER = b"arc-authentication-results", b"arc-message-signature", b"arc-seal"
#: In signing order (RFC 8617 §5.1.1).
_ARC_HEADERS = (_RESULTS_HEADER, _SIGNATURE_HEADER, _SEAL_HEADER)
_RESULTS_INSTANCE = re.compile(rb"[ \t\r\n]*i[ \t\r\n]*=[ \t\r\n]*([0-9]{1,2})[ \t\r\n]*;")
_MAX_TIMESTAMP_DIGITS = 12


class BrokenChain(Exception):
    """The ARC headers do not form a valid chain. The message is user-facing."""


@dataclass(frozen=True, slots=True)
class ArcMessageSignature:
    """A parsed, unverified ARC-Message-Signature.

    Attributes:
        signature: ``None`` if it is already known to be invalid.
        digest: The SHA-256 of the signed data.
        problem: Why it is invalid.
    """

    signature: Signature | None = None
    digest: bytes = b""
    problem: str = ""


@dataclass(frozen=True, slots=True)
class ArcSeal:
    """A parsed, unverified ARC-Seal.

    Attributes:
        value: The signature bytes.
        digest: The SHA-256 of the signed data.
        verdict: The chain validation status (``cv=``) that the sealer recorded.
    """

    signature_id: SignatureId
    value: bytes
    digest: bytes
    verdict: str


@dataclass(frozen=True, slots=True)
class ArcSet:
    """The signature and seal added by one hop."""

    message_signature: ArcMessageSignature
    seal: ArcSeal


@dataclass(frozen=True, slots=True)
class ArcChain:
    """The ARC sets of a message.

    Attributes:
        sets: Ordered by instance; empty if the chain is absent or malformed.
        instances: The highest instance seen, capped at ``MAX_INSTANCES``.
        problem: Why the chain is malformed; ``None`` if it is well-formed or absent.
    """

    sets: tuple[ArcSet, ...] = ()
    instances: int = 0
    problem: str | None = None


@dataclass(frozen=True, slots=True)
class _ArcHeader:
    field: RawField
    index: int
    tags: dict[str, str]


def find_chain(message: SignedMessage) -> ArcChain:
    """Parse and hash the ARC sets of *message*. Never raises."""
    if not has_arc_headers(message):
        return ArcChain()
    try:
        if message.problem is not None:
            raise BrokenChain(message.problem)
        headers_by_name = _collect_complete_sets(message)
        instances = len(headers_by_name[0])
        header_sets = [[headers[instance] for headers in headers_by_name] for instance in range(1, instances + 1)]
        seals = _parse_seals(header_sets)
        return ArcChain(_build_sets(message, [header_set[1] for header_set in header_sets], seals), instances)
    except (BrokenChain, TagError, VerificationError) as error:
        return ArcChain(instances=min(find_highest_instance(message), MAX_INSTANCES), problem=str(error))


def has_arc_headers(message: SignedMessage) -> bool:
    """Return whether *message* has any ARC header."""
    return any(message.count(name) for name in _ARC_HEADERS)


def list_sealed_headers(message: SignedMessage) -> list[RawField]:
    """Return the chain's headers in the order that the next seal signs them (RFC 8617 §5.1.1).

    Raises:
        BrokenChain: The chain is malformed.
    """
    try:
        headers_by_name = _collect_complete_sets(message)
    except TagError as error:
        raise BrokenChain(str(error)) from error
    return [headers[instance].field for instance in sorted(headers_by_name[0]) for headers in headers_by_name]


def find_highest_instance(message: SignedMessage) -> int:
    """Return the highest instance in any ARC header, even if the chain is malformed; 0 if there is none."""
    instances = [0]
    for name in _ARC_HEADERS:
        for field in message.get_all(name):
            with contextlib.suppress(TagError):
                instances.append(_parse_instance(field)[0])
    return max(instances)


def is_chain_terminated(message: SignedMessage) -> bool:
    """Return whether the newest seal has ``cv=fail``, after which no set may be added (RFC 8617 §5.1 step 2)."""
    newest_instance = find_highest_instance(message)
    for field in message.get_all(_SEAL_HEADER):
        with contextlib.suppress(TagError):
            instance, tags = _parse_instance(field)
            if instance == newest_instance and tags.get("cv") == "fail":
                return True
    return False


def _collect_complete_sets(message: SignedMessage) -> list[dict[int, _ArcHeader]]:
    """Return an instance-to-header map for each ARC header name, checking that every set is complete."""
    headers_by_name = [_index_headers_by_instance(message, name) for name in _ARC_HEADERS]
    instances = max(max(headers) for headers in headers_by_name)
    if any(set(headers) != set(range(1, instances + 1)) for headers in headers_by_name):
        raise BrokenChain("missing or incomplete ARC set")
    return headers_by_name


def _index_headers_by_instance(message: SignedMessage, name: bytes) -> dict[int, _ArcHeader]:
    """Return the ARC headers with the given name, keyed by instance number (``i=``)."""
    indexes = message.index.get(name, ())
    if not indexes:
        raise BrokenChain("missing or incomplete ARC set")
    if len(indexes) > MAX_INSTANCES:
        raise BrokenChain(f"more than {MAX_INSTANCES} ARC sets")
    headers: dict[int, _ArcHeader] = {}
    for index in indexes:
        field = message.fields[index]
        instance, tags = _parse_instance(field)
        if not 1 <= instance <= MAX_INSTANCES:
            raise BrokenChain("invalid instance number (i=)")
        if instance in headers:
            raise BrokenChain("duplicate header in an ARC set")
        headers[instance] = _ArcHeader(field, index, tags)
    return headers


def _parse_instance(field: RawField) -> tuple[int, dict[str, str]]:
    if field.name == _RESULTS_HEADER:  # not a tag list, apart from the leading i= (RFC 8617 §4.1.1)
        match = _RESULTS_INSTANCE.match(field.value)
        return int(match[1]) if match is not None else 0, {}
    tags = parse_tags(field.value)
    return parse_number_tag(tags, "i", 2) or 0, tags


def _parse_seals(header_sets: Sequence[Sequence[_ArcHeader]]) -> list[ArcSeal]:
    """Parse and hash the seals. Each covers its own set and all earlier ones, with ``b=`` empty (RFC 8617 §5.1.1)."""
    seals: list[ArcSeal] = []
    hasher = hashlib.sha256()
    for header_set in header_sets:
        seal = header_set[-1]
        for covered_header in header_set[:-1]:
            hasher.update(canonicalize_field(covered_header.field, relaxed=True) + CRLF)
        seal_hasher = hasher.copy()
        seal_hasher.update(canonicalize_field(strip_signature_value(seal.field), relaxed=True))
        hasher.update(canonicalize_field(seal.field, relaxed=True) + CRLF)
        seals.append(_parse_seal(seal.tags, seal_hasher.digest(), is_first=not seals))
    return seals


def _parse_seal(tags: dict[str, str], digest: bytes, *, is_first: bool) -> ArcSeal:
    parse_algorithm(tags)
    parse_name_tag(tags, "d", 2)
    parse_name_tag(tags, "s", 1)
    parse_number_tag(tags, "t", _MAX_TIMESTAMP_DIGITS)
    verdict = get_required_tag(tags, "cv")
    # cv=fail is well-formed, but terminates the chain (RFC 8617 §5.2 step 2).
    if verdict not in (("none", "fail") if is_first else ("pass", "fail")):
        raise BrokenChain("invalid cv= value for this instance")
    if "h" in tags:  # RFC 8617 §4.1.3
        raise BrokenChain("h= is not allowed in ARC-Seal")
    return ArcSeal(identify_signature(tags), parse_base64_tag(tags, "b"), digest, verdict)


def _build_sets(message: SignedMessage, headers: Sequence[_ArcHeader], seals: Sequence[ArcSeal]) -> tuple[ArcSet, ...]:
    signatures = [_parse_signature(header) for header in headers]
    message.hash_bodies(
        (signature.canonicalization.relaxed_body, signature.length)
        for signature in signatures
        if isinstance(signature, Signature)
    )
    return tuple(
        ArcSet(_hash_message_signature(message, header, signature), seal)
        for header, signature, seal in zip(headers, signatures, seals, strict=True)
    )


def _parse_signature(header: _ArcHeader) -> Signature | str:
    try:
        signature = parse_signature(header.tags, identify_signature(header.tags))
    except (TagError, VerificationError) as error:
        return str(error)
    if _SEAL_HEADER in signature.signed_headers:  # RFC 8617 §4.1.2
        return "h= must not include ARC-Seal"
    return signature


def _hash_message_signature(
    message: SignedMessage, header: _ArcHeader, signature: Signature | str
) -> ArcMessageSignature:
    if isinstance(signature, str):
        return ArcMessageSignature(problem=signature)
    relaxed_header, relaxed_body = signature.canonicalization
    if message.body_hash(relaxed=relaxed_body, length=signature.length) != signature.body_hash:
        return ArcMessageSignature(problem="body hash mismatch")
    if signature.length is not None and signature.length < message.body_size(relaxed=relaxed_body):
        return ArcMessageSignature(problem="part of the body is unsigned (l=)")
    if message.count(b"from") > signature.signed_headers.count(b"from"):
        return ArcMessageSignature(problem="the message has an additional, unsigned From header")
    return ArcMessageSignature(
        signature, message.hash_signed_headers(header.index, signature.signed_headers, relaxed=relaxed_header)
    )
