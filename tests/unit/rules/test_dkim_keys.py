"""Keys for DKIM signatures."""

from __future__ import annotations

import base64

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_der_public_key,
)

from mtaq.rules.types.dkim import DkimKey, build_txt_record, format_zone_line, generate, parse_key_fields
from tests.support.rules import about


def pem(key, encryption=None) -> str:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, encryption or NoEncryption()).decode()


def test_generated_rsa_key_has_2048_bits_and_valid_txt_record():
    key = DkimKey(domain="example.com", selector="s1", **parse_key_fields(generate("rsa-sha256")), signs=(), **about())
    assert (key.id, key.algorithm, key.signs) == ("s1._domainkey.example.com", "rsa-sha256", ("example.com",))
    record = build_txt_record(key.pem)
    assert record.startswith("v=DKIM1; k=rsa; p=")
    assert load_der_public_key(base64.b64decode(record.split("p=", 1)[1])).key_size == 2048
    strings = format_zone_line(key.id, record).split('"')[1::2]
    assert "".join(strings) == record
    assert max(map(len, strings)) <= 255


def test_ed25519_txt_record_holds_raw_32_byte_key():
    """See RFC 8463 §4."""
    record = build_txt_record(generate("ed25519-sha256"))
    assert record.startswith("v=DKIM1; k=ed25519; p=")
    assert len(base64.b64decode(record.rpartition("p=")[2])) == 32


def test_record_name_uses_a_labels():
    key = DkimKey(domain="bücher.example", selector="s1", pem="", algorithm="rsa-sha256", signs=(), **about())
    assert key.id == "s1._domainkey.xn--bcher-kva.example"


@pytest.mark.parametrize(
    "text",
    [
        "",
        "no key",
        "x" * 30_000,
        "\udc80",
        pem(ec.generate_private_key(ec.SECP256R1())),
        pem(rsa.generate_private_key(65537, 1024), BestAvailableEncryption(b"password")),
    ],
)
def test_invalid_key_is_rejected_without_echoing_it(text):
    with pytest.raises(ValueError, match="key") as error:
        DkimKey(domain="example.com", selector="s1", **parse_key_fields(text), signs=(), **about())
    assert len(str(error.value)) < 100


def test_repr_does_not_contain_private_key():
    key = DkimKey(
        domain="example.com", selector="s1", **parse_key_fields(generate("ed25519-sha256")), signs=(), **about()
    )
    assert "PRIVATE" not in repr(key)
