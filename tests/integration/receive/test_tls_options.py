"""Inbound TLS options, configured as in docs/guide/tls.md and checked with real clients such as ``openssl``."""

from __future__ import annotations

import smtplib
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import trustme

from tests.support.instance import Relay, free_port, wait_until
from tests.support.raw_smtp import RawSmtpClient
from tests.support.received import example, received
from tests.support.waiting import MAX_WAIT_S

CONTENT = b"Subject: hello\r\n\r\nhello\r\n"


class TlsRelay:
    """A relay with a configuration from the guide, on free local ports."""

    def __init__(self, directory: Path, containing: str) -> None:
        self.directory = directory
        self.authority, self.clients = trustme.CA(), trustme.CA()
        self.certificate, self.key = directory / "cert.pem", directory / "key.pem"
        self.renew()
        self.clients.cert_pem.write_to_path(str(directory / "clients.pem"))
        self.address = f"embedded://{directory / 'queue'}"
        self.relay = Relay(directory, self.address, command="receive", smtp_threads=1)
        self.submission, self.secure = free_port(), free_port()
        letsencrypt = "/etc/letsencrypt/live/mail.example.com"
        replacements: dict[str, object] = {
            "25,587": f"{self.relay.port},{self.submission}",
            "@587": f"@{self.submission}",
        }
        if containing == "smtp-ciphers":
            replacements |= {
                f"{letsencrypt}/fullchain.pem": self.certificate, f"{letsencrypt}/privkey.pem": self.key,
                "@25": f"@{self.relay.port}", "smtp-secure-port: 465": f"smtp-secure-port: {self.secure}",
            }  # fmt: skip
        else:
            replacements |= {
                "/etc/mtaq/mail.example.com.pem": self.certificate, "/etc/mtaq/mail.example.com.key": self.key,
                "/etc/mtaq/clients-ca.pem": directory / "clients.pem",
            }  # fmt: skip
        self.relay.options |= example("tls.md", containing, replacements)

    def renew(self) -> str:
        """Write a new certificate and key, and return the certificate in PEM format."""
        issued = self.authority.issue_cert("relay.test")
        for path, blob in ((self.certificate, issued.cert_chain_pems[0]), (self.key, issued.private_key_pem)):
            temporary = path.with_suffix(".new")
            blob.write_to_path(str(temporary))
            temporary.replace(path)
        return issued.cert_chain_pems[0].bytes().decode().strip()

    def openssl(self, port: int, *arguments: str) -> str:
        """Connect with ``openssl s_client`` and return its output."""
        result = subprocess.run(
            ["openssl", "s_client", "-connect", f"127.0.0.1:{port}", *arguments], input="QUIT\n",
            capture_output=True, text=True, timeout=MAX_WAIT_S, check=False,
        )  # fmt: skip
        return result.stdout + result.stderr

    def starttls(self, port: int, client: trustme.LeafCert | None = None) -> smtplib.SMTP:
        """Return a TLS session that presents *client* as its client certificate."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.authority.configure_trust(context)
        context.check_hostname = False
        if client is not None:
            client.configure_cert(context)
        session = smtplib.SMTP("127.0.0.1", port, timeout=MAX_WAIT_S)
        session.starttls(context=context)
        return session


@pytest.fixture
def cipher_server(tmp_path: Path) -> Iterator[TlsRelay]:
    """The guide's first example: TLS versions and ciphers per port."""
    server = TlsRelay(tmp_path, "smtp-ciphers")
    server.relay.start()
    try:
        server.relay.wait_ready()
        yield server
    finally:
        server.relay.cleanup()


@pytest.fixture
def client_cert_server(tmp_path: Path) -> Iterator[TlsRelay]:
    """The guide's second example: client certificates on one port."""
    server = TlsRelay(tmp_path, "smtp-tls-client-ca")
    server.relay.start()
    try:
        server.relay.wait_ready()
        yield server
    finally:
        server.relay.cleanup()


@pytest.mark.peers("openssl")
def test_minimum_tls_version_and_ciphers_apply_per_port(cipher_server: TlsRelay) -> None:
    tls12 = ("-starttls", "smtp", "-tls1_2")
    port, submission = cipher_server.relay.port, cipher_server.submission
    assert "TLS_AES" in cipher_server.openssl(submission, "-starttls", "smtp", "-tls1_3")
    assert "(NONE)" in cipher_server.openssl(submission, *tls12)
    assert "ECDHE-ECDSA-AES256-GCM" in cipher_server.openssl(port, *tls12)
    assert "(NONE)" in cipher_server.openssl(
        port, *tls12, "-cipher", "ECDHE-ECDSA-AES256-SHA384:ECDHE-ECDSA-AES256-SHA"
    )
    assert "ECDHE-ECDSA-AES256-SHA" in cipher_server.openssl(
        cipher_server.secure, "-tls1_2", "-cipher", "ECDHE-ECDSA-AES256-SHA"
    )
    for oldest in ("-tls1", "-tls1_1"):
        assert "(NONE)" in cipher_server.openssl(cipher_server.secure, oldest, "-cipher", "DEFAULT:@SECLEVEL=0")


def test_renewed_certificate_is_served_without_reload_or_dropping_sessions(cipher_server: TlsRelay) -> None:
    with cipher_server.starttls(cipher_server.relay.port) as before:
        renewed = cipher_server.renew()

        def served() -> bool:
            return ssl.get_server_certificate(("127.0.0.1", cipher_server.secure)).strip() == renewed

        wait_until(served, "the new certificate")

        def served_after_starttls() -> bool:
            with cipher_server.starttls(cipher_server.relay.port) as session:
                return ssl.DER_cert_to_PEM_cert(session.sock.getpeercert(binary_form=True)).strip() == renewed

        # Ports with different TLS options check the files independently, each at most once a second.
        wait_until(served_after_starttls, "the new certificate after STARTTLS")
        assert before.noop()[0] == 250
    wait_until(lambda: cipher_server.relay.events("certificate.renewed"), "the renewal to be logged")


def test_old_certificate_is_served_while_new_certificate_and_key_do_not_match(cipher_server: TlsRelay) -> None:
    served = ssl.get_server_certificate(("127.0.0.1", cipher_server.secure))
    key = cipher_server.key.read_bytes()
    cipher_server.renew()
    cipher_server.key.write_bytes(key)

    def refused() -> bool:
        assert ssl.get_server_certificate(("127.0.0.1", cipher_server.secure)) == served
        return bool(cipher_server.relay.events("certificate.refused"))

    wait_until(refused, "the refusal to be logged")
    renewed = cipher_server.renew()
    wait_until(
        lambda: ssl.get_server_certificate(("127.0.0.1", cipher_server.secure)).strip() == renewed,
        "the new certificate",
    )
    assert len(cipher_server.relay.events("certificate.refused")) <= 2


def test_valid_client_certificate_authenticates_and_appears_in_inbox_json(client_cert_server: TlsRelay) -> None:
    server = client_cert_server
    client = server.clients.issue_cert("ada@example.com", common_name="Ada Lovelace")
    with server.starttls(server.submission, client) as session:
        session.sendmail("ada@example.com", ["grace@example.org"], CONTENT)
    [message] = received(server.address, 1)
    assert message["connection"]["user"] == "ada@example.com"
    certificate = message["connection"]["tls"]["client-cert"]
    assert certificate["verified"] is True
    assert "CN=Ada Lovelace" in certificate["subject"]
    assert "with ESMTPSA" in message["mime"]


def test_client_is_unauthenticated_without_certificate_or_on_port_that_requests_none(
    client_cert_server: TlsRelay,
) -> None:
    server = client_cert_server
    with server.starttls(server.submission) as session, pytest.raises(smtplib.SMTPRecipientsRefused) as caught:
        session.sendmail("ada@example.com", ["grace@example.org"], CONTENT)
    assert caught.value.recipients["grace@example.org"][0] == 530
    client = server.clients.issue_cert("ada@example.com")
    with server.starttls(server.relay.port, client) as session:
        session.sendmail("ada@example.com", ["grace@example.org"], CONTENT)
    [message] = received(server.address, 1)
    assert "user" not in message["connection"]
    assert "client-cert" not in message["connection"]["tls"]


def test_client_certificate_from_untrusted_ca_fails_handshake(client_cert_server: TlsRelay) -> None:
    server = client_cert_server
    untrusted_certificate = trustme.CA().issue_cert("ada@example.com")
    with (
        pytest.raises((OSError, smtplib.SMTPException)),
        server.starttls(server.submission, untrusted_certificate) as session,
    ):
        session.noop()
    with RawSmtpClient(server.submission) as wire:
        assert wire.say("EHLO client.test").startswith("250")


def test_all_invalid_tls_settings_are_reported_together_with_exit_78(tmp_path: Path) -> None:
    trustme.CA().issue_cert("relay.test").private_key_and_cert_chain_pem.write_to_path(str(tmp_path / "both.pem"))
    relay = Relay(
        tmp_path, f"embedded://{tmp_path / 'queue'}", command="receive", smtp_certificate=tmp_path / "both.pem",
        smtp_key=tmp_path / "both.pem", smtp_ciphers="NOPE", smtp_tls_min="0.9",
        smtp_tls_client_ca=tmp_path / "missing.pem",
    )  # fmt: skip
    relay.start()
    try:
        assert relay.wait() == 78
        log = relay.log.read_text()
        for expected in ("smtp-ciphers: 'NOPE' selects no", "smtp-tls-min: '0.9'", "missing.pem cannot be read"):
            assert expected in log
    finally:
        relay.cleanup()
