"""The opt-in settings for legacy devices: AUTH without TLS, and TLS 1.0."""

from __future__ import annotations

import base64
import smtplib
import ssl
from collections.abc import Iterator

import pytest
import trustme

from tests.support.instance import Relay, free_port
from tests.support.raw_smtp import RawSmtpClient

AUTH = b"AUTH PLAIN " + base64.b64encode(b"\0ada\0secret")
DEVICE_IP = "127.0.0.2"

pytestmark = pytest.mark.filterwarnings("ignore:ssl.TLSVersion:DeprecationWarning")


class LegacyRelay(Relay):
    """A relay with a normal port, a port for legacy devices, and a port without a certificate."""

    legacy_port: int
    plaintext_port: int


@pytest.fixture(scope="module")
def relay(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LegacyRelay]:
    directory = tmp_path_factory.mktemp("legacy")
    pem = directory / "server.pem"
    certificate = trustme.CA().issue_cert("relay.test", key_type=trustme.KeyType.RSA)
    certificate.private_key_and_cert_chain_pem.write_to_path(str(pem))
    relay = LegacyRelay(
        directory, f"embedded://{directory / 'queue'}", command="receive", smtp_auth="hardcoded://ada:secret"
    )
    relay.legacy_port, relay.plaintext_port = free_port(), free_port()
    relay.options |= {
        "smtp-port": f"{relay.port},{relay.legacy_port},{relay.plaintext_port}",
        f"smtp-tls-min@{relay.legacy_port}": "1.0",
        **{f"smtp-auth-plaintext-range@{port}": DEVICE_IP for port in (relay.legacy_port, relay.plaintext_port)},
        **{f"smtp-{key}@{port}": pem for key in ("certificate", "key") for port in (relay.port, relay.legacy_port)},
    }
    relay.start()
    try:
        relay.wait_ready()
        yield relay
    finally:
        relay.cleanup()


def test_listed_networks_may_authenticate_without_tls(relay: LegacyRelay) -> None:
    with smtplib.SMTP("127.0.0.1", relay.plaintext_port, source_address=(DEVICE_IP, 0), timeout=60) as client:
        client.login("ada", "secret")
        assert client.sendmail("ada@example.com", ["to@example.net"], "Subject: scan\n\n", ["AUTH=<>"]) == {}


def test_plaintext_auth_is_rejected_for_unlisted_clients_and_ports(relay: LegacyRelay) -> None:
    for port, source_ip, is_allowed in (
        (relay.legacy_port, DEVICE_IP, True),
        (relay.legacy_port, "127.0.0.3", False),
        (relay.plaintext_port, "127.0.0.3", False),
        (relay.port, DEVICE_IP, False),
    ):
        with RawSmtpClient(port, source_ip=source_ip) as client:
            assert ("AUTH" in client.say("EHLO scanner.test")) is is_allowed
            assert client.say(AUTH)[:3] == ("235" if is_allowed else "538")


def test_starttls_discards_earlier_plaintext_login(relay: LegacyRelay) -> None:
    """RFC 3207 §4.2."""
    with RawSmtpClient(relay.legacy_port, source_ip=DEVICE_IP) as client:
        client.say("EHLO scanner.test")
        assert client.say(AUTH).startswith("235")
        client.start_tls()
        client.say("EHLO scanner.test")
        client.say("MAIL FROM:<ada@example.com>")
        assert client.say("RCPT TO:<to@example.net>").startswith("530")


def negotiate(port: int, version: ssl.TLSVersion) -> str:
    """Run STARTTLS with at most *version* and an old cipher, and return the negotiated version."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.minimum_version, context.maximum_version = ssl.TLSVersion.TLSv1, version
    context.set_ciphers("AES128-SHA:@SECLEVEL=0")
    client = smtplib.SMTP("127.0.0.1", port, timeout=60)
    try:
        client.starttls(context=context)
        assert client.ehlo()[0] == 250
        return client.sock.version()
    finally:
        client.close()


def test_tls_1_0_is_accepted_only_on_port_that_enables_it(relay: LegacyRelay) -> None:
    assert negotiate(relay.legacy_port, ssl.TLSVersion.TLSv1) == "TLSv1"
    assert negotiate(relay.legacy_port, ssl.TLSVersion.TLSv1_3) == "TLSv1.3"
    with pytest.raises((ssl.SSLError, ConnectionError)):
        negotiate(relay.port, ssl.TLSVersion.TLSv1)


def test_legacy_tls_and_plaintext_auth_settings_log_startup_warnings(relay: LegacyRelay) -> None:
    log = relay.log.read_text()
    assert f"smtp-tls-min@{relay.legacy_port}" in log
    assert f"smtp-auth-plaintext-range@{relay.plaintext_port}" in log
    assert "DeprecationWarning" not in log
