"""A missing intermediate certificate, in ``mtaq config check``, ``mtaq doctor`` and the health assessment."""

from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from mtaq.admin.diagnostics.certificates import check_certificates, read_certificates
from mtaq.cli.main import main
from mtaq.config import load
from tests.support.certificates import Issued, issue
from tests.unit.admin.diagnostics.test_health import Harness

ISSUER_URL = x509.AuthorityInformationAccess(
    [x509.AccessDescription(x509.OID_CA_ISSUERS, x509.UniformResourceIdentifier("http://ca.test/issuer"))]
)
ROOT, PRIVATE_ROOT = issue("Root", authority=True), issue("Private root", authority=True)
INTERMEDIATE = issue("Intermediate", ROOT, authority=True)
PUBLIC = issue("relay.test", INTERMEDIATE, extensions=[(ISSUER_URL, False)])
PRIVATE = issue("relay.test", PRIVATE_ROOT)


def write_pem(path: Path, *chain: Issued) -> Path:
    path.write_bytes(b"".join(issued.certificate.public_bytes(Encoding.PEM) for issued in chain))
    return path


@pytest.mark.parametrize(
    ("chain", "is_warned", "is_problem"),
    [
        pytest.param([PUBLIC], True, True, id="leaf only"),
        pytest.param([PUBLIC, ROOT], True, True, id="root instead of intermediate"),
        pytest.param([PUBLIC, INTERMEDIATE], False, False, id="full chain"),
        pytest.param([issue("relay.test")], False, False, id="self-signed"),
        pytest.param([issue("relay.test", ROOT, extensions=[(ISSUER_URL, False)])], False, False, id="trusted issuer"),
        pytest.param([PRIVATE, PRIVATE_ROOT], False, False, id="private CA in the file"),
        pytest.param([PRIVATE], True, False, id="unknown issuer"),
    ],
)
async def test_missing_issuer_is_reported(tmp_path, monkeypatch, capsys, chain, is_warned, is_problem):
    monkeypatch.setenv("SSL_CERT_FILE", str(write_pem(tmp_path / "roots.pem", ROOT)))
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    certificate, key = write_pem(tmp_path / "cert.pem", *chain), tmp_path / "key.pem"
    key.write_bytes(chain[0].key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    configuration = tmp_path / "mtaq.conf"
    configuration.write_text(
        f"smtp-certificate: {certificate}\nsmtp-key: {key}\nrabbitmq-address: embedded://{tmp_path}\n"
        f"data-directory: {tmp_path}\nrun-directory: {tmp_path}\n"
    )
    settings = load(path=str(configuration), environ={}, overrides=[])

    assert main(["config", "check", "--config", str(configuration)]) == 0
    assert ("intermediate" in capsys.readouterr().err) is is_warned
    assert any(["intermediate" in finding.text async for finding in check_certificates(settings)]) is is_warned
    harness = Harness(tmp_path)
    harness.seen.certificates = list(read_certificates(settings))
    assert (f"chain {certificate}" in harness.levels()) is is_problem
