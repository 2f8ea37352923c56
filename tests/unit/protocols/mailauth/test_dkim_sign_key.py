"""Loading DKIM private keys."""

from __future__ import annotations

import hashlib

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
)

from mtaq.protocols.mailauth.dkim_sign_key import MAX_PEM_LENGTH, UnusableKey, load_key
from tests.support.dkim_signer import private_pem, rsa_key
from tests.support.keys import ed25519_pem, rsa_pem, signing_key

SHORT = """\
-----BEGIN RSA PRIVATE KEY-----
MIIBOwIBAAJBAM7/JfqYeSPaCm0xvMs2oOg6psg6+gBlq9xGAc+mKFCZrEMj4hOx
845nsiR7Lx21DR65cUkcCjgDiDZcrVRxxpECAwEAAQJBAJuF6KsX1CyzrhHMxOSJ
7uuM5bKbXSrfOPkPQF0boj6rXFmb4b0R4cXfd+IO72musHDQUgIYixbzkliizI6U
TgECIQD5L3tN79RGc6aR5dFTeZYvoeYfdPBEWJ3OULNbZnEUWQIhANSoTs4oAZ4s
l0u+BmSZ227lglMwU3dusICPqeAVrVz5AiAjrRejTe3/dDlp9BRnNiY5hZ1z7YMk
1ecqDcXQFTelaQIgSu7nneMg9tB1m33hGM/SL5h1vMR5lMsPLK3yyQA6b1kCIQCk
8/ac/gTwA+ckrOiMBxl2iQSDw2eOWs4vEu1ZC2espA==
-----END RSA PRIVATE KEY-----
"""


def test_loads_rsa_and_ed25519_pem_keys() -> None:
    assert signing_key(rsa_pem(1024)).algorithm == "rsa-sha256"
    assert load_key(private_pem(rsa_key(1024)).decode()).algorithm == "rsa-sha256"
    assert signing_key(ed25519_pem()).algorithm == "ed25519-sha256"
    assert signing_key(ed25519_pem()).can_sign_inline
    assert signing_key(rsa_pem(2048)).can_sign_inline
    assert len(signing_key(rsa_pem(1024)).sign(hashlib.sha256().digest())) == 128


def encrypted() -> str:
    return rsa_key(1024).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"secret")).decode()


def elliptic() -> str:
    key = ec.generate_private_key(ec.SECP256R1())
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


@pytest.mark.parametrize(
    ("pem", "reason"),
    [
        ("", "not a PEM private key"),
        ("secret \ud800", "not a PEM private key"),
        (rsa_pem(1024)[:200], "not a PEM private key"),
        (rsa_pem(1024) * 30, f"the key is longer than {MAX_PEM_LENGTH} characters"),
        (encrypted(), "the key is encrypted; remove its passphrase"),
        (elliptic(), "unsupported key type; expected RSA or Ed25519"),
    ],
    ids=["empty", "no key", "cut off", "long", "encrypted", "elliptic"],
)
def test_unusable_key_is_rejected_without_leaking_it(pem: str, reason: str) -> None:
    with pytest.raises(UnusableKey) as raised:
        load_key(pem)
    assert str(raised.value) == reason
    assert raised.value.__cause__ is None


def test_rsa_key_under_1024_bits_is_rejected() -> None:
    """See RFC 8301 §3.2."""
    with pytest.raises(UnusableKey, match="512 bits; expected 1024 to 4096"):
        load_key(SHORT)


def test_repr_does_not_contain_key() -> None:
    assert "Private" not in repr(signing_key(ed25519_pem()))
