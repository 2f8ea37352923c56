"""Parsing of ``storage-address``."""

from __future__ import annotations

import pytest

from mtaq.config.storage import StorageAddress, mask_storage, parse_storage_address


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("/srv/mail", StorageAddress(kind="dir", location="/srv/mail")),
        ("dir:///srv/mail", StorageAddress(kind="dir", location="/srv/mail")),
        ("directory:///my%20mail/?depth=4&compression=gzip", StorageAddress(kind="dir", location="/my mail", depth=4)),
        (
            "s3://AKIA:a/b+c%40d@eu-west-1/mail/relay?endpoint=https://minio.example.com:9000",
            StorageAddress(
                kind="s3",
                location="mail",
                prefix="relay",
                region="eu-west-1",
                endpoint="https://minio.example.com:9000",
                user="AKIA",
                secret="a/b+c@d",
            ),
        ),
        (
            "gs://mail?account=/etc/mtaq/gcs.json",
            StorageAddress(kind="gs", location="mail", secret="/etc/mtaq/gcs.json"),
        ),
        ("azure://shop:a2V5==@mail", StorageAddress(kind="azure", location="mail", user="shop", secret="a2V5==")),
        (
            "https://mtaq:secret@files.example.com/mail/",
            StorageAddress(kind="http", location="https://files.example.com/mail", user="mtaq", secret="secret"),
        ),
    ],
)
def test_storage_addresses_are_parsed(text: str, address: StorageAddress):
    assert parse_storage_address(text) == address


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("mongodb://db1;db2/mail/messages", "dir:///"),
        ("mysql://user:hunter2@db/mail", "dir:///"),
        ("couchbase://hunter2@h1/bucket", "s3://"),
        ("ftp://user:hunter2@host/", "unknown scheme"),
        ("dir://srv/mail", "dir:///"),
        ("dir:///srv?depth=9", "0 to 4"),
        ("dir:///srv?dept=2", "depth"),
        ("s3://eu-west-1/mail", "access:secret"),
        ("s3://AKIA:hunter2@eu-west-1", "access:secret"),
        ("s3://AKIA:hunter2@eu-west-1/mail?endpoint=minio", "https://"),
        ("gs://mail", "account=/"),
        ("azure://mail", "account:key"),
    ],
)
def test_invalid_address_error_suggests_format_without_echoing_value(text: str, expected: str):
    with pytest.raises(ValueError, match=expected) as caught:
        parse_storage_address(text)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    "text", ["s3://AKIA:se/cr,et@eu-west-1/mail", "azure://shop:secret@mail", "https://mtaq:secret@files.example.com/m"]
)
def test_secrets_in_storage_address_are_masked(text: str):
    masked = mask_storage(text)
    assert "cr" not in masked
    assert masked.endswith(text.rpartition("@")[2])
