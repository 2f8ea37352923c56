"""Parse DKIM public key records and verify signatures with them (RFC 6376 §3.6.1, §6.1.2, RFC 8463, RFC 8301).

The caller does the DNS lookups. Parsed keys are cached by record text, because a few domains sign most mail and parsing
a key takes half as long as verifying a signature.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.padding import PKCS1v15
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
from cryptography.hazmat.primitives.asymmetric.utils import Prehashed
from cryptography.hazmat.primitives.serialization import load_der_public_key

from mtaq.model.dns import DnsAnswer, DnsStatus
from mtaq.protocols.mailauth.dkim_signature import ALGORITHMS, SignatureId, VerificationError
from mtaq.protocols.mailauth.dkim_tags import TagError, parse_base64_tag, parse_list_tag, parse_tags

#: RFC 8301 §3.2: shorter keys are insecure.
MIN_RSA_BITS = 1_024
#: RFC 8301 §3.2: support for longer keys is optional, and their cost grows quadratically.
MAX_RSA_BITS = 4_096
#: Larger exponents are not used in practice, and make verifying as expensive as signing.
_MAX_EXPONENT_BITS = 33
#: A name should have one record (RFC 6376 §3.6.2.2), but a second algorithm or a wildcard can add more.
_MAX_RECORDS = 10
#: Longer records are not cached, so that an attacker cannot exhaust memory. A 4,096-bit key takes 750 bytes.
_MAX_CACHED_RECORD_BYTES = 1_024

_PADDING = PKCS1v15()
_SHA256 = Prehashed(hashes.SHA256())


@dataclass(frozen=True, slots=True)
class PublicKey:
    """A DKIM public key and its flags.

    Attributes:
        exact_domain: ``t=s``: the key is not valid for subdomains.
        testing: ``t=y``: the domain is testing DKIM.
    """

    key: RSAPublicKey | Ed25519PublicKey
    exact_domain: bool = False
    testing: bool = False

    def verifies(self, signature: bytes, digest: bytes) -> bool:
        """Return whether *signature* is valid for the SHA-256 *digest*."""
        try:
            if isinstance(self.key, RSAPublicKey):
                self.key.verify(signature, digest, _PADDING, _SHA256)
            else:
                self.key.verify(signature, digest)  # RFC 8463 §3: Ed25519 signs the digest, hashing it again
        except InvalidSignature:
            return False
        return True


def parse_keys(answer: DnsAnswer, algorithm: str) -> list[PublicKey]:
    """Return the public keys in a DNS answer that match the signing algorithm. There is at least one.

    Raises:
        VerificationError: There is no usable key; the result is ``temperror`` if the lookup failed.
    """
    if answer.status is DnsStatus.FAILED:
        raise VerificationError("temperror", "temporary DNS failure looking up the public key")
    if answer.status is not DnsStatus.RECORDS:
        raise VerificationError("permerror", "no public key found in DNS")
    keys, last_error = [], VerificationError("permerror", "no public key found in DNS")
    for strings in answer.records[:_MAX_RECORDS]:
        try:
            record = b"".join(strings)
            parse = _parse_key_record_cached if len(record) <= _MAX_CACHED_RECORD_BYTES else parse_key_record
            keys.append(parse(record, algorithm))
        except VerificationError as error:
            last_error = error
    if not keys:
        raise last_error
    return keys


def parse_key_record(record: bytes, algorithm: str) -> PublicKey:
    """Parse one key record.

    Raises:
        VerificationError: The key is malformed, revoked, or not valid for *algorithm* or for email.
    """
    try:
        tags = parse_tags(record)
        key_data = parse_base64_tag(tags, "p") if tags.get("p") else b""
    except TagError as error:
        raise VerificationError("permerror", f"malformed key record: {error}") from error
    if problem := _find_record_problem(tags, algorithm):
        raise VerificationError("permerror", problem)
    flags = parse_list_tag(tags, "t")
    return PublicKey(_load_public_key(key_data, ALGORITHMS[algorithm]), "s" in flags, "y" in flags)


_parse_key_record_cached = lru_cache(maxsize=512)(parse_key_record)


def _find_record_problem(tags: Mapping[str, str], algorithm: str) -> str | None:
    if tags.get("v", "DKIM1") != "DKIM1" or "p" not in tags:
        return "the DNS record is not a DKIM key record"
    if not tags["p"]:
        return "the key has been revoked"
    if tags.get("k", "rsa") != ALGORITHMS[algorithm]:
        return "the key type does not match the signature algorithm"
    if "h" in tags and "sha256" not in parse_list_tag(tags, "h"):
        return "the key does not allow SHA-256 (h=)"
    if not {"*", "email"}.intersection(parse_list_tag(tags, "s") or ("*",)):
        return "the key is not valid for email (s=)"
    return None


def _load_public_key(key_data: bytes, key_type: str) -> RSAPublicKey | Ed25519PublicKey:
    try:
        key = Ed25519PublicKey.from_public_bytes(key_data) if key_type == "ed25519" else load_der_public_key(key_data)
    except (ValueError, UnsupportedAlgorithm) as error:
        raise VerificationError("permerror", "malformed public key") from error
    if isinstance(key, RSAPublicKey):
        return _check_key_size(key)
    if not isinstance(key, Ed25519PublicKey) or key_type != "ed25519":
        raise VerificationError("permerror", "the key type does not match the signature algorithm")
    return key


def _check_key_size(key: RSAPublicKey) -> RSAPublicKey:
    if key.key_size < MIN_RSA_BITS:
        raise VerificationError(
            "policy", f"the key is too short: {key.key_size} bits (RFC 8301 requires {MIN_RSA_BITS})"
        )
    if key.key_size > MAX_RSA_BITS or key.public_numbers().e.bit_length() > _MAX_EXPONENT_BITS:
        raise VerificationError("permerror", f"the key exceeds {MAX_RSA_BITS} bits, or its exponent is too large")
    return key


def verify_signature(
    signature_id: SignatureId, answer: DnsAnswer, signature: bytes, digest: bytes, *, exact_domain: bool = True
) -> None:
    """Verify the signature of a digest against the public keys in a DNS answer.

    Args:
        exact_domain: Whether the domain of ``i=`` equals ``d=``.

    Raises:
        VerificationError: No key verifies the signature.
    """
    keys = [key for key in parse_keys(answer, signature_id.algorithm) if exact_domain or not key.exact_domain]
    if not keys:
        raise VerificationError("permerror", "i= is a subdomain of d=, which the key's t=s flag forbids")
    if not any(key.verifies(signature, digest) for key in keys):
        testing = "; the key is in test mode (t=y)" if any(key.testing for key in keys) else ""
        raise VerificationError("fail", "signature verification failed" + testing)
