"""Reloading of TLS certificates, and client certificate authentication."""

from __future__ import annotations

import os
import ssl
from pathlib import Path

import pytest
import trustme

from mtaq.config import load
from mtaq.model.errors import ConfigError
from mtaq.net.certificates import ServerTls, TlsOptions, tls_options
from mtaq.telemetry.event_types import CERTIFICATE_RENEWED, Event


class Clock:
    """A manually advanced clock."""

    now = 1000.0

    def __call__(self) -> float:
        return self.now


class RecordedEvents:
    """Records certificate events."""

    def __init__(self) -> None:
        self.renewed: list[str] = []
        self.refused: list[str] = []

    def write(self, event: Event, *, file: str, error: str = "") -> None:
        """Record the event."""
        if event is CERTIFICATE_RENEWED:
            self.renewed.append(file)
        else:
            self.refused.append(error)


class Files:
    """A certificate file and a key file."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.authority = trustme.CA()
        self.certificate, self.key = directory / "cert.pem", directory / "key.pem"
        self.clock, self.events = Clock(), RecordedEvents()
        self.write(*self.issue())

    def issue(self) -> tuple[bytes, bytes]:
        """Return a new certificate and key."""
        issued = self.authority.issue_cert("relay.test")
        return issued.cert_chain_pems[0].bytes(), issued.private_key_pem.bytes()

    def write(self, certificate: bytes | None = None, key: bytes | None = None) -> None:
        """Atomically replace the given files."""
        for path, content in ((self.certificate, certificate), (self.key, key)):
            if content is not None:
                temporary = path.with_suffix(".new")
                temporary.write_bytes(content)
                temporary.replace(path)

    def serve(self, **options: object) -> ServerTls:
        """Return the server TLS configuration for the files."""
        tls_config = TlsOptions(certificate=self.certificate, key=self.key, **options)  # type: ignore[arg-type]  # passed on as they are
        return ServerTls(tls_config, events=self.events, clock=self.clock)

    def served(self, tls: ServerTls) -> bytes:
        """Return the certificate that a client sees now, in PEM."""
        _, client = handshake(tls.context, trusting(self.authority))
        found = client.getpeercert(binary_form=True)
        assert found is not None
        return ssl.DER_cert_to_PEM_cert(found).encode()

    def serves(self, tls: ServerTls, certificate: bytes) -> bool:
        """Return whether a client now sees *certificate*."""
        return self.served(tls).split() == certificate.split()


@pytest.fixture
def files(tmp_path: Path) -> Files:
    """A certificate and its key."""
    return Files(tmp_path)


def trusting(authority: trustme.CA, client: trustme.LeafCert | None = None) -> ssl.SSLContext:
    """Return a client context that presents the certificate *client*."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.configure_trust(context)
    if client is not None:
        client.configure_cert(context)
    return context


def handshake(server: ssl.SSLContext, client: ssl.SSLContext) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Perform a handshake in memory and return both ends."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = (
        client.wrap_bio(to_client, to_server, server_hostname="relay.test"),
        server.wrap_bio(to_server, to_client, server_side=True),
    )
    for _ in range(4):
        for end in ends:
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
    return ends[1], ends[0]


def test_renewed_certificate_is_served_within_a_second(files: Files) -> None:
    tls = files.serve()
    certificate, key = files.issue()
    files.write(certificate, key)
    files.clock.now += 0.9
    assert not files.serves(tls, certificate)
    files.clock.now += 0.2
    assert files.serves(tls, certificate)
    files.clock.now += 60
    assert files.serves(tls, certificate)
    assert files.events.renewed == [str(files.certificate)]


def test_tls_context_is_reused_while_certificate_files_are_unchanged(files: Files) -> None:
    tls = files.serve()
    before = tls.context
    files.clock.now += 3600
    assert tls.context is before


def test_old_certificate_is_served_until_new_key_arrives(files: Files) -> None:
    tls = files.serve()
    old = files.certificate.read_bytes()
    certificate, key = files.issue()
    files.write(certificate=certificate)
    for _ in range(3):
        files.clock.now += 2
        assert files.serves(tls, old)
    assert len(files.events.refused) == 1
    assert str(files.key) in files.events.refused[0]
    files.write(key=key)
    files.clock.now += 2
    assert files.serves(tls, certificate)
    assert len(files.events.renewed) == 1


def test_old_certificate_is_served_if_file_is_missing_or_corrupt(files: Files) -> None:
    tls = files.serve()
    old = files.certificate.read_bytes()
    files.certificate.unlink()
    for _ in range(2):
        files.clock.now += 2
        assert files.serves(tls, old)
    files.certificate.write_text("nonsense")
    files.clock.now += 2
    assert files.serves(tls, old)
    assert len(files.events.refused) == 2
    assert "No such file" in files.events.refused[0]
    files.write(old)
    files.clock.now += 2
    assert files.serves(tls, old)


def test_symlink_swap_reloads_certificate(tmp_path: Path) -> None:
    """Kubernetes and certbot renew certificates this way."""
    first, second, link = tmp_path / "first", tmp_path / "second", tmp_path / "data"
    for directory in (first, second):
        directory.mkdir()
    files = Files(first)
    link.symlink_to(first)
    files.certificate, files.key = link / "cert.pem", link / "key.pem"
    tls = files.serve()
    certificate, key = files.issue()
    (second / "cert.pem").write_bytes(certificate)
    (second / "key.pem").write_bytes(key)
    fresh = tmp_path / "data.new"
    fresh.symlink_to(second)
    os.replace(fresh, link)
    files.clock.now += 2
    assert files.serves(tls, certificate)
    assert files.events.refused == []


def test_mismatched_key_at_startup_is_a_config_error(files: Files) -> None:
    files.write(key=files.issue()[1])
    with pytest.raises(ConfigError, match=r"key\.pem"):
        files.serve()


def test_min_version_and_ciphers_apply_after_reload(files: Files) -> None:
    tls = files.serve(min_version="1.3", ciphers="ECDHE+AESGCM")
    old_client = trusting(files.authority)
    old_client.maximum_version = ssl.TLSVersion.TLSv1_2
    for _ in range(2):
        with pytest.raises(ssl.SSLError):
            handshake(tls.context, old_client)
        names = {cipher["name"] for cipher in tls.context.get_ciphers() if cipher["protocol"] == "TLSv1.2"}
        assert names
        assert all("GCM" in name for name in names)
        files.write(*files.issue())
        files.clock.now += 2


@pytest.mark.parametrize(
    ("names", "common_name", "user", "subject"),
    [
        (["ada@example.org", "host.test"], "Ada", "ada@example.org", "CN=Ada"),
        (["host.test"], "Ada L.", "Ada L.", "CN=Ada L."),
        (["host.test"], None, "host.test", ""),
        (["host.test"], "two\nlines", "host.test", ""),
    ],
)
def test_client_certificate_user_is_email_then_common_name_then_dns_name(
    files: Files, names: list[str], common_name: str | None, user: str, subject: str
) -> None:
    clients = trustme.CA()
    clients.cert_pem.write_to_path(files.directory / "clients.pem")
    tls = files.serve(client_ca_file=files.directory / "clients.pem")
    client = trusting(files.authority, clients.issue_cert(*names, common_name=common_name))
    session, _ = handshake(tls.context, client)
    assert tls.peer_user(session) == user
    found = tls.session_info(session).client_cert
    assert found is not None
    assert found.verified
    assert subject in found.subject
    assert found.subject.isprintable()


def test_no_user_unless_client_certificate_is_requested_and_presented(files: Files) -> None:
    clients = trustme.CA()
    clients.cert_pem.write_to_path(files.directory / "clients.pem")
    client_auth_tls = files.serve(client_ca_file=files.directory / "clients.pem")
    session, _ = handshake(client_auth_tls.context, trusting(files.authority))
    assert client_auth_tls.peer_user(session) is None
    assert client_auth_tls.session_info(session).client_cert is None
    silent = files.serve()
    session, _ = handshake(silent.context, trusting(files.authority, clients.issue_cert("ada@example.org")))
    assert silent.peer_user(session) is None
    assert silent.session_info(session).version == "TLSv1.3"


def test_client_certificate_from_unknown_ca_fails_handshake(files: Files) -> None:
    clients, others = trustme.CA(), trustme.CA()
    clients.cert_pem.write_to_path(files.directory / "clients.pem")
    tls = files.serve(client_ca_file=files.directory / "clients.pem")
    with pytest.raises(ssl.SSLError):
        handshake(tls.context, trusting(files.authority, others.issue_cert("ada@example.org")))


def test_replaced_client_ca_is_reloaded(files: Files) -> None:
    old, new = trustme.CA(), trustme.CA()
    path = files.directory / "clients.pem"
    old.cert_pem.write_to_path(path)
    tls = files.serve(client_ca_file=path)
    client = trusting(files.authority, old.issue_cert("ada@example.org"))
    assert tls.peer_user(handshake(tls.context, client)[0]) == "ada@example.org"
    new.cert_pem.write_to_path(path)
    files.clock.now += 2
    with pytest.raises(ssl.SSLError):
        handshake(tls.context, client)


def test_tls_options_are_built_from_port_settings(tmp_path: Path) -> None:
    assert tls_options(load(path=os.devnull, environ={}, overrides=[]).receive(25)) is None
    files = Files(tmp_path)
    files.authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    given = {
        "certificate": files.certificate, "key": files.key, "ciphers": "ECDHE+AESGCM", "tls-min": "1.3",
        "tls-client-ca": tmp_path / "ca.pem",
    }  # fmt: skip
    overrides = [f"--smtp-{name}={value}" for name, value in given.items()]
    options = load(path=os.devnull, environ={}, overrides=overrides)
    assert tls_options(options.receive(25)) == TlsOptions(
        certificate=files.certificate, key=files.key, ciphers="ECDHE+AESGCM", min_version="1.3",
        client_ca_file=tmp_path / "ca.pem",
    )  # fmt: skip
