"""Private keys for signing: RSA or Ed25519 (RFC 6376 §3.3, RFC 8463).

Loading an RSA key runs primality tests, which take 35 ms for 2048 bits and 250 ms for 4096, so callers should load each
key once, in a thread. Error messages never contain key material.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.padding import PKCS1v15
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey
from cryptography.hazmat.primitives.asymmetric.utils import Prehashed
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from mtaq.protocols.mailauth.dkim_key import MAX_RSA_BITS, MIN_RSA_BITS

Algorithm = Literal["rsa-sha256", "ed25519-sha256"]

#: Longer input is rejected; a 4096-bit key has 3,300 characters.
MAX_PEM_LENGTH = 20_000
#: RSA keys up to this size sign in 0.3 ms, those of 4096 bits in 1.6 ms.
_MAX_FAST_RSA_BITS = 2_048

_PADDING = PKCS1v15()
_SHA256 = Prehashed(hashes.SHA256())


class UnusableKey(ValueError):
    """The key cannot be used for DKIM. The error text is safe to show to anyone."""


@dataclass(frozen=True, slots=True)
class SigningKey:
    """A private key.

    Attributes:
        algorithm: The ``a=`` value.
        can_sign_inline: Whether signing is fast enough to run on the event loop.
    """

    algorithm: Algorithm
    can_sign_inline: bool
    _key: RSAPrivateKey | Ed25519PrivateKey = field(repr=False)

    def sign(self, digest: bytes) -> bytes:
        """Sign the SHA-256 *digest*."""
        if isinstance(self._key, RSAPrivateKey):
            return self._key.sign(digest, _PADDING, _SHA256)
        return self._key.sign(digest)  # RFC 8463 §3: Ed25519 signs the digest, hashing it again


def load_key(pem: str) -> SigningKey:
    """Load a PEM-encoded private key.

    Raises:
        UnusableKey: The key is malformed, encrypted, or of an unsupported type or size.
    """
    if len(pem) > MAX_PEM_LENGTH:
        raise UnusableKey(f"the key is longer than {MAX_PEM_LENGTH} characters")
    try:
        key = load_pem_private_key(pem.encode(), password=None)
    except TypeError:
        raise UnusableKey("the key is encrypted; remove its passphrase") from None
    except (ValueError, UnsupportedAlgorithm):
        raise UnusableKey("not a PEM private key") from None
    if isinstance(key, Ed25519PrivateKey):
        return SigningKey("ed25519-sha256", can_sign_inline=True, _key=key)
    if not isinstance(key, RSAPrivateKey):
        raise UnusableKey("unsupported key type; expected RSA or Ed25519")
    if not MIN_RSA_BITS <= key.key_size <= MAX_RSA_BITS:  # RFC 8301 §3.2
        raise UnusableKey(f"the RSA key has {key.key_size} bits; expected {MIN_RSA_BITS} to {MAX_RSA_BITS}")
    return SigningKey("rsa-sha256", can_sign_inline=key.key_size <= _MAX_FAST_RSA_BITS, _key=key)
