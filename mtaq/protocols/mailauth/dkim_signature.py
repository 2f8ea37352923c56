"""Parse the tags of DKIM-Signature (RFC 6376 §3.5) and ARC-Message-Signature (RFC 8617 §4.1.2).

The ``dkim`` and ``arc`` modules verify the signature against the message and the key.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta

from mtaq.protocols.mailauth.dkim_canonical import Canonicalization, parse_canonicalization
from mtaq.protocols.mailauth.dkim_tags import (
    TagError,
    decode_dkim_quoted_printable,
    get_required_tag,
    normalize_domain,
    parse_base64_tag,
    parse_list_tag,
    parse_name_tag,
    parse_number_tag,
)
from mtaq.protocols.mailauth.verdict import AuthResult

#: Senders' clocks can be off by minutes, or by an hour if the time zone is wrong.
CLOCK_TOLERANCE = timedelta(hours=1)
#: The key type of each algorithm. RFC 8301 §3.1 removed rsa-sha1, and RFC 8463 §3 added Ed25519.
ALGORITHMS = {"rsa-sha256": "rsa", "ed25519-sha256": "ed25519"}

_SHA256_BYTES = 32
_MAX_TIMESTAMP_DIGITS = 12  # RFC 6376 §3.5: timestamps of up to 12 digits must be supported
_MAX_BODY_LENGTH_DIGITS = 76
_MAX_IDENTITY_LENGTH = 320
_ALGORITHM_PATTERN = re.compile(r"[a-z0-9]{1,20}-[a-z0-9]{1,20}")
_WHITESPACE = re.compile(r"[ \t\r\n]+")
_BASE64_PATTERN = re.compile(r"[A-Za-z0-9+/=]+")


class VerificationError(Exception):
    """Verification failed because of a problem with the signature or its public key.

    Attributes:
        result: The result to report.
        reason: A human-readable explanation; never contains untrusted text.
    """

    def __init__(self, result: AuthResult, reason: str) -> None:
        super().__init__(reason)
        self.result = result
        self.reason = reason


@dataclass(frozen=True, slots=True)
class SignatureId:
    """The tags that identify a signature in reports. Unparsable values are empty.

    Attributes:
        domain: ``d=``, as lowercase A-labels.
        selector: ``s=``, as lowercase A-labels.
        identity: ``i=``, the agent or user identifier; DKIM only.
        b: ``b=`` in base64, without whitespace.
        algorithm: ``a=``.
    """

    domain: str = ""
    selector: str = ""
    identity: str = ""
    b: str = ""
    algorithm: str = ""

    @property
    def key_name(self) -> str:
        """The DNS name of the key record (RFC 6376 §3.6.2.1)."""
        return f"{self.selector}._domainkey.{self.domain}"


@dataclass(frozen=True, slots=True)
class Signature:
    """A well-formed signature.

    Attributes:
        signature_id: The identifying tags.
        value: The signature bytes.
        body_hash: ``bh=``, 32 bytes.
        signed_headers: ``h=``, in lowercase.
        length: ``l=``; ``None`` for the whole body.
        signed_at_s: ``t=``, as Unix time.
        expires_at_s: ``x=``, as Unix time.
        exact_domain: Whether the domain of ``i=`` is ``d=`` itself rather than a subdomain.
    """

    signature_id: SignatureId
    value: bytes
    canonicalization: Canonicalization
    body_hash: bytes
    signed_headers: tuple[bytes, ...]
    length: int | None = None
    signed_at_s: int | None = None
    expires_at_s: int | None = None
    exact_domain: bool = True

    def time_error(self, now: datetime) -> str | None:
        """Return why the signature is not valid at *now*, or ``None`` if it is (RFC 6376 §3.5)."""
        if self.expires_at_s is not None and self.expires_at_s < (now - CLOCK_TOLERANCE).timestamp():
            return "the signature has expired (x=)"
        if self.signed_at_s is not None and self.signed_at_s > (now + CLOCK_TOLERANCE).timestamp():
            return "the signature timestamp is in the future (t=)"
        return None


def identify_signature(tags: Mapping[str, str]) -> SignatureId:
    """Extract the identifying tags, even from a malformed signature."""
    b = _WHITESPACE.sub("", tags.get("b", ""))
    algorithm = tags.get("a", "")
    return SignatureId(
        domain=_parse_name_or_empty(tags, "d", 2),
        selector=_parse_name_or_empty(tags, "s", 1),
        identity=_parse_identity_or_empty(tags),
        b=b if _BASE64_PATTERN.fullmatch(b) else "",
        algorithm=algorithm if _ALGORITHM_PATTERN.fullmatch(algorithm) else "",
    )


def _parse_name_or_empty(tags: Mapping[str, str], name: str, min_labels: int) -> str:
    try:
        return parse_name_tag(tags, name, min_labels)
    except TagError:
        return ""


def _parse_identity_or_empty(tags: Mapping[str, str]) -> str:
    try:
        return decode_dkim_quoted_printable(tags["i"])[:_MAX_IDENTITY_LENGTH] if "i" in tags else ""
    except TagError:
        return ""


def parse_algorithm(tags: Mapping[str, str]) -> str:
    """Return the validated ``a=`` value.

    Raises:
        TagError: The algorithm is missing or unknown.
        VerificationError: The algorithm is obsolete.
    """
    algorithm = get_required_tag(tags, "a")
    if algorithm == "rsa-sha1":
        raise VerificationError("policy", "rsa-sha1 is not accepted (RFC 8301)")
    if algorithm not in ALGORITHMS:
        raise TagError("unknown signature algorithm (a=)")
    return algorithm


def parse_signature(tags: Mapping[str, str], signature_id: SignatureId) -> Signature:
    """Parse the tags common to DKIM and ARC signatures. Get *signature_id* from ``identify_signature``.

    ``v=`` and ``i=`` differ between the two, and are handled by ``parse_dkim_signature``.

    Raises:
        TagError: A tag is missing or malformed.
        VerificationError: The algorithm is obsolete, or the From header is not signed.
    """
    parse_algorithm(tags)
    parse_name_tag(tags, "d", 2)
    parse_name_tag(tags, "s", 1)
    if "q" in tags and "dns/txt" not in parse_list_tag(tags, "q"):
        raise TagError("unknown query method (q=)")
    body_hash = parse_base64_tag(tags, "bh")
    if len(body_hash) != _SHA256_BYTES:
        raise TagError("the body hash (bh=) is not a SHA-256 hash")
    signed_at_s, expires_at_s = (
        parse_number_tag(tags, "t", _MAX_TIMESTAMP_DIGITS),
        parse_number_tag(tags, "x", _MAX_TIMESTAMP_DIGITS),
    )
    if signed_at_s is not None and expires_at_s is not None and expires_at_s <= signed_at_s:
        raise TagError("the expiry (x=) is not later than the signing time (t=)")
    return Signature(
        signature_id=signature_id,
        value=parse_base64_tag(tags, "b"),
        canonicalization=parse_canonicalization(tags.get("c", "simple/simple")),
        body_hash=body_hash,
        signed_headers=_parse_signed_headers(tags),
        length=parse_number_tag(tags, "l", _MAX_BODY_LENGTH_DIGITS),
        signed_at_s=signed_at_s,
        expires_at_s=expires_at_s,
    )


def _parse_signed_headers(tags: Mapping[str, str]) -> tuple[bytes, ...]:
    get_required_tag(tags, "h")
    names = tuple(name.lower().encode("utf-8") for name in parse_list_tag(tags, "h"))
    if b"from" not in names:  # RFC 6376 §5.4: the one field that every signature covers
        raise VerificationError("permerror", "the From header is not signed (h=)")
    return names


def parse_dkim_signature(tags: Mapping[str, str], signature_id: SignatureId) -> Signature:
    """Parse the tags of a DKIM-Signature header.

    Raises:
        TagError: A tag is missing or malformed.
        VerificationError: The algorithm is obsolete, or the From header is not signed.
    """
    if get_required_tag(tags, "v") != "1":
        raise TagError("unsupported signature version: v= is not 1")
    signature = parse_signature(tags, signature_id)
    if "i" not in tags:
        return signature
    identity = decode_dkim_quoted_printable(tags["i"])
    _, at_sign, host = identity.rpartition("@")
    if not at_sign or len(identity) > _MAX_IDENTITY_LENGTH:
        raise TagError("i= is not a valid identity")
    host = normalize_domain(host, "the domain in i=", 2)
    if host == signature_id.domain:
        return signature
    if not host.endswith("." + signature_id.domain):
        raise TagError("the domain in i= does not match d=")
    return dataclasses.replace(signature, exact_domain=False)
