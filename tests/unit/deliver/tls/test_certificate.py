"""Reading the subject, issuer and expiry of a certificate."""

from __future__ import annotations

import ssl
from datetime import UTC, datetime

import pytest
import trustme
from hypothesis import given
from hypothesis import strategies as st

from mtaq.deliver.tls.certificate import parse_certificate_fields

pytestmark = pytest.mark.compiled


@pytest.fixture(scope="module")
def der() -> bytes:
    authority = trustme.CA(organization_name="Größte CA")
    expires = datetime(2051, 2, 3, 4, 5, 6, tzinfo=UTC)
    issued = authority.issue_cert("mx.test", common_name="mx.test", organization_name="Test Org", not_after=expires)
    return ssl.PEM_cert_to_DER_cert(issued.cert_chain_pems[0].bytes().decode())


def test_reads_subject_issuer_and_expiry(der):
    names = parse_certificate_fields(der)
    assert names is not None
    assert "CN=mx.test" in names.subject
    assert "O=Test Org" in names.subject
    assert "O=Größte CA" in names.issuer
    assert names.not_after == "2051-02-03 04:05:06"


def test_truncated_certificate_returns_none(der):
    assert all(parse_certificate_fields(der[:length]) is None for length in range(len(der)))


@given(st.binary(max_size=200))
def test_arbitrary_bytes_do_not_raise(data):
    names = parse_certificate_fields(data)
    assert names is None or isinstance(names.subject, str)
