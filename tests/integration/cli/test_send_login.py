"""``mtaq send --username`` against a real relay that requires SMTP AUTH."""

from __future__ import annotations

import io
import sys

import pytest
import trustme

from mtaq.cli.main import main
from mtaq.runtime import exits
from tests.support.instance import Relay, Sink, free_port, wait_until

PASSWORD = "sésame-42"


@pytest.fixture(scope="module")
def sink(tmp_path_factory):
    sink = Sink(tmp_path_factory.mktemp("sink"))
    sink.start()
    yield sink
    sink.cleanup()


@pytest.fixture(scope="module")
def relay(tmp_path_factory, sink):
    """A relay whose certificate names localhost, and whose `plain_port` offers AUTH without TLS."""
    directory = tmp_path_factory.mktemp("relay")
    authority = trustme.CA()
    authority.cert_pem.write_to_path(directory / "ca.pem")
    authority.issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(directory / "relay.pem")
    (directory / "password").write_text(f"\ufeff{PASSWORD}\r\n")
    relay = Relay(
        directory,
        f"embedded://{directory / 'queue'}",
        rabbitmq_inbox="outbox",
        smtp_auth=f"hardcoded://cron:{PASSWORD},other:secret",
        smtp_sink_address="127.0.0.1",
        smtp_sink_port=sink.port,
    )
    relay.plain_port = free_port()
    relay.options |= {
        "smtp-port": f"{relay.port},{relay.plain_port}",
        f"smtp-certificate@{relay.port}": directory / "relay.pem",
        f"smtp-key@{relay.port}": directory / "relay.pem",
        f"smtp-auth-plaintext-range@{relay.plain_port}": "127.0.0.0/8",
    }
    relay.start()
    relay.wait_ready()
    yield relay
    relay.cleanup()


@pytest.fixture
def send(relay, monkeypatch, capsys):
    """Run `mtaq send` in the relay's directory, and return its status and output."""
    monkeypatch.chdir(relay.directory)

    def run(options, recipient="nobody@example.test"):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"Subject: hello\n\nhello\n")))
        arguments = options.format(port=relay.port, plain_port=relay.plain_port).split()
        status = main(["send", "--config", str(relay.configuration), "-f", "a@example.test", *arguments, recipient])
        output = "".join(capsys.readouterr())
        assert PASSWORD not in output
        return status, output

    return run


LOGIN = "--username cron --password-file password"


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("local", ""),
        ("verified", "--server localhost:{port} --ca-file ca.pem"),
        ("unverified", "--server 127.0.0.1:{port} --security required"),
        ("plaintext", "--server 127.0.0.1:{plain_port} --security opportunistic"),
    ],
)
def test_mail_is_relayed_after_login(send, sink, name, options):
    recipient = f"{name}@example.test"
    status, output = send(f"-v {LOGIN} {options}", recipient)
    assert status == exits.OK, output
    wait_until(lambda: [recipient] in [note["forward-paths"] for note in sink.notes()], "the delivery")


def test_relay_rejects_mail_without_login(send):
    status, output = send("")
    assert (status != exits.OK, "530" in output) == (True, True)


def test_verify_mode_logs_in(send):
    assert send(f"-bv {LOGIN}")[0] == exits.OK


def test_wrong_password_exits_with_no_permission(send):
    status, output = send("--username other --password-file password")
    assert (status, "535" in output) == (exits.NO_PERMISSION, True)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("--server localhost:{port}", "certificate"),
        ("--server 127.0.0.1:{port} --ca-file ca.pem", "certificate"),
        ("--server localhost:{plain_port}", "STARTTLS"),
        ("--server localhost:{plain_port} --security required", "STARTTLS"),
        ("--smtp-port={plain_port}", "STARTTLS"),
        ("-bv --server localhost:{plain_port}", "STARTTLS"),
    ],
)
def test_password_is_not_sent_over_unprotected_connection(send, options, reason):
    """The relay would accept the password on each of these connections."""
    status, output = send(f"{LOGIN} {options}")
    assert (status, reason in output) == (exits.TEMPORARY, True), output


def test_login_fails_if_server_offers_no_authentication(send, sink):
    status, output = send(f"{LOGIN} --server 127.0.0.1:{sink.port} --security opportunistic")
    assert (status, "AUTH" in output) == (exits.TEMPORARY, True), output


@pytest.mark.parametrize(
    "options",
    [
        "--username cron",
        "--password-file password",
        f"--username cron --password={PASSWORD}",
        f"--username cron --password-file {PASSWORD}",
        "--username cron --password-file /dev/null",
        "--username cron --password-file /dev/zero",
        "--username cron --password-file ca.pem",
        f"{LOGIN} --ca-file missing.pem",
        f"{LOGIN} --ca-file ca.pem --security required",
        f"{LOGIN} -bs",
    ],
)
def test_unusable_login_options_are_usage_errors(send, options):
    assert send(options)[0] == exits.USAGE
