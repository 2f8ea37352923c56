"""Checks for conflicts between configuration values."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest
import trustme

from mtaq.config import ConfigErrors, Settings, load


def loaded(*overrides: str) -> Settings:
    """Load the defaults with command-line overrides."""
    return load(path=os.devnull, environ={}, overrides=[f"--{override}" for override in overrides])


def load_errors(*overrides: str) -> list[str]:
    """Load the configuration and return its error lines."""
    with pytest.raises(ConfigErrors) as caught:
        loaded(*overrides)
    return str(caught.value).removeprefix("command line: ").splitlines()


@pytest.fixture(scope="module")
def certificate(tmp_path_factory):
    """A certificate and its key, as two options."""
    directory = tmp_path_factory.mktemp("tls")
    issued = trustme.CA().issue_cert("mail.example.com")
    issued.cert_chain_pems[0].write_to_path(directory / "cert.pem")
    issued.private_key_pem.write_to_path(directory / "key.pem")
    return f"smtp-certificate={directory}/cert.pem", f"smtp-key={directory}/key.pem"


def test_secure_port_with_certificate_and_key_is_valid(certificate):
    assert loaded("smtp-secure-port=465", *certificate).listen.smtp_secure_port == (465,)


def test_secure_port_requires_certificate_unless_disabled():
    assert load_errors("smtp-secure-port=465") == [
        "smtp-secure-port: port 465 has no certificate; expected smtp-certificate and smtp-key"
    ]
    assert loaded("smtp-secure-port=465", "smtp-enabled@465=false")


def test_certificate_and_key_are_required_together(certificate):
    assert load_errors("smtp-port=25,26", certificate[0]) == [
        "smtp-certificate: smtp-key is missing; expected both or neither"
    ]
    assert load_errors("smtp-port=25,26", certificate[1]) == [
        "smtp-key: smtp-certificate is missing; expected both or neither"
    ]


def test_per_port_certificate_also_requires_a_key(certificate):
    name, path = certificate[0].split("=")
    assert loaded(f"{name}@25={path}", certificate[1])
    assert load_errors("smtp-port=25,26", f"{name}@26={path}")[0].startswith("smtp-certificate@26: ")


def test_missing_certificate_and_key_files_are_both_reported():
    found = load_errors("smtp-certificate=/nonexistent/cert", "smtp-key=/nonexistent/key")
    assert len(found) == 2
    assert "/nonexistent/cert cannot be read: No such file" in found[0]
    assert "/nonexistent/key cannot be read: No such file" in found[1]


def test_mismatched_certificate_and_key_are_rejected(certificate, tmp_path):
    trustme.CA().issue_cert("other.example.com").private_key_pem.write_to_path(tmp_path / "other.pem")
    assert "does not match" in load_errors(certificate[0], f"smtp-key={tmp_path}/other.pem")[0]
    (tmp_path / "empty").touch()
    assert "does not match" in load_errors(f"smtp-certificate={tmp_path}/empty", certificate[1])[0]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can look with another user's eyes")
def test_key_must_be_readable_by_the_configured_user(certificate, public_path):
    key = Path(shutil.copy(certificate[1].removeprefix("smtp-key="), public_path))
    key.chmod(0o600)
    errors = load_errors(certificate[0], f"smtp-key={key}", "user=nobody")
    assert [line for line in errors if "smtp-key" in line and "cannot be read by user nobody" in line]


def test_unknown_system_user_is_rejected():
    assert "no user 'nosuchuser'" in load_errors("user=nosuchuser")[0]


def test_port_cannot_be_both_plain_and_secure(certificate):
    assert "port 25 is also in smtp-port" in load_errors("smtp-secure-port=25", *certificate)[0]


def test_metrics_port_cannot_be_an_smtp_port():
    assert "port 25 is an SMTP port" in load_errors("metrics-port=25")[0]


OPEN = ("rabbitmq-inbox=outbox", "smtp-range=0.0.0.0/0")


@pytest.mark.parametrize("network", ["0.0.0.0/0", "::/0", "0.0.0.0/1;128.0.0.0/1", "10.0.0.0/8;::/1"])
def test_open_relay_configuration_is_rejected(network):
    assert "an open relay on port 25" in load_errors("rabbitmq-inbox=outbox", f"smtp-range={network}")[0]


def test_authenticated_only_relay_requires_smtp_auth():
    [error] = load_errors("smtp-relay=authenticated")
    assert "port 25 offers no authentication" in error


def test_rejected_and_local_queues_cannot_be_outbox_or_delay_queue():
    assert "is the outbox" in load_errors("rabbitmq-refused=outbox")[0]
    assert "delay queues" in load_errors("rabbitmq-local=outbox.delay.1")[0]


def test_open_relay_on_a_single_port_is_rejected():
    found = load_errors("rabbitmq-inbox=outbox", "smtp-port=25,587", "smtp-range@587=0.0.0.0/0")
    assert found[0].startswith("smtp-range@587: an open relay on port 587")


@pytest.mark.parametrize(
    "fix", ["smtp-relay=none", "rabbitmq-inbox=inbox", "smtp-range=10.0.0.0/8", "smtp-enabled=false"]
)
def test_each_suggested_open_relay_fix_is_accepted(fix):
    assert loaded(*OPEN, fix)


@pytest.mark.parametrize("side", ["in", "out"])
def test_inbound_or_outbound_connection_limit_cannot_exceed_total(side):
    assert load_errors(f"smtp-connections-{side}=1001") == [
        f"smtp-connections-{side}: 1001 is more than smtp-connections, which is 1000; expected at most that"
    ]
    assert loaded("smtp-connections=2000", f"smtp-connections-{side}=1001")


@pytest.mark.parametrize("key", ["rabbitmq-results", "rabbitmq-reports", "rabbitmq-feedback", "rabbitmq-dead"])
def test_result_queues_cannot_be_the_outbox(key):
    assert f"{key}: is the outbox" in load_errors(f"{key}=outbox")[0]


def test_delay_queue_names_are_reserved():
    assert "mail.delay.*" in load_errors("rabbitmq-outbox=mail", "rabbitmq-results=mail.delay.1")[0]


def test_quorum_queues_must_be_durable():
    assert "always durable" in load_errors("rabbitmq-durable=false")[0]
    assert loaded("rabbitmq-durable=false", "rabbitmq-type=classic")


def test_attempt_timeout_reaching_consumer_timeout_warns():
    assert "consumer_timeout" in loaded("delivery-attempt-timeout=30m").warnings[0]
    assert not loaded("delivery-attempt-timeout=1500").warnings


def test_trusting_proxy_headers_from_any_address_warns():
    assert "spoof" in loaded("smtp-proxy=0.0.0.0/0").warnings[0]
    assert not loaded("smtp-proxy=10.0.0.0/8").warnings


def test_invalid_config_value_causes_no_follow_up_errors():
    assert len(load_errors("rabbitmq-inbox=outbox", "smtp-range=0.0.0.0/99")) == 1


def test_client_ca_requires_server_certificate_and_valid_file(certificate, tmp_path):
    trustme.CA().cert_pem.write_to_path(tmp_path / "ca.pem")
    (tmp_path / "empty.pem").touch()
    assert loaded(*certificate, f"smtp-tls-client-ca={tmp_path}/ca.pem")
    assert "port 25 has no certificate" in load_errors(f"smtp-tls-client-ca={tmp_path}/ca.pem")[0]
    assert "cannot be read" in load_errors(*certificate, "smtp-tls-client-ca=/nonexistent/ca")[0]
    assert "no certificate authority" in load_errors(*certificate, f"smtp-tls-client-ca={tmp_path}/empty.pem")[0]


def test_spool_directories_must_exist_and_differ(tmp_path):
    one, other = tmp_path / "one", tmp_path / "other"
    one.mkdir()
    other.mkdir()
    assert loaded(f"spool-directory={one}", f"spool-fail-directory={other}")
    assert "is not a directory" in load_errors(f"spool-directory={tmp_path}/none")[0]
    assert "same as" in load_errors(f"spool-directory={one}", f"spool-fail-directory={one}/../one")[0]
    assert "spool-directory is missing" in load_errors(f"spool-fail-directory={other}")[0]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can look as somebody else")
def test_spool_directory_must_be_writable_by_the_configured_user(public_path):
    spool = public_path / "spool"
    spool.mkdir(mode=0o755)
    assert "not writable" in load_errors("user=nobody", f"spool-directory={spool}")[0]
    spool.chmod(0o777)
    assert loaded("user=nobody", f"spool-directory={spool}")


@pytest.mark.parametrize("queue", ["inbox", "outbox", "dead", "outbox.delay.3", "mine", "results"])
def test_archive_queue_must_not_be_used_for_anything_else(queue):
    names = ("rabbitmq-local=mine", "rabbitmq-results=results")
    assert "dedicated queue" in load_errors(f"smtp-archive={queue}", *names)[0]
    assert loaded("smtp-archive=journal")


def test_trusting_x_mq_headers_on_public_port_warns():
    [warning] = loaded("smtp-port=25,26", "smtp-range=0.0.0.0/0", "smtp-relay=none", "smtp-extract@26=trusted").warnings
    assert "smtp-range: port 25 trusts x-mq headers" in warning
    assert loaded("smtp-range=10.0.0.0/8").warnings == ()
    assert loaded("smtp-range=::/0", "smtp-relay=none", "smtp-extract=false").warnings == ()


@pytest.mark.parametrize("queue", ["inbox", "local", "reports"])
def test_rejected_mail_queue_must_not_receive_accepted_mail(queue):
    names = ("rabbitmq-local=local", "rabbitmq-reports=reports", f"rabbitmq-refused={queue}")
    assert load_errors(*names)[0].startswith("rabbitmq-refused: also receives accepted mail")
    assert loaded("rabbitmq-local=local", "rabbitmq-refused=refused")


def test_greeting_delay_must_be_shorter_than_timeout():
    assert loaded("smtp-greeting-delay=299").reception.smtp_greeting_delay == 299
    assert "shorter delay" in load_errors("smtp-greeting-delay=300")[0]
    assert load_errors("smtp-greeting-delay=20", "smtp-timeout@25=20")[0].startswith("smtp-greeting-delay: ")


def test_smtp_check_reject_requires_the_check_to_be_listed_in_smtp_check():
    assert loaded("smtp-check=spf,spam", "smtp-check-reject=spam").reception.smtp_check_reject == ("spam",)
    assert load_errors("smtp-check=spf", "smtp-check-reject=spam,spf") == [
        "smtp-check-reject: spam is not checked on port 25; expected it in smtp-check as well"
    ]
    assert load_errors("smtp-port=25,587", "smtp-check=dmarc", "smtp-check-reject=dmarc", "smtp-check@587=") == [
        "smtp-check-reject: dmarc is not checked on port 587; expected it in smtp-check as well"
    ]
    assert loaded(
        "smtp-port=25,587", "smtp-check=dmarc", "smtp-check-reject=dmarc", "smtp-check@587=", "smtp-check-reject@587="
    )


def test_enabling_authentication_result_headers_without_smtp_check_warns():
    assert loaded("smtp-auth-results=local").warnings == (
        "command line: smtp-auth-results: no checks are enabled on port 25; expected smtp-check as well",
    )
    assert loaded("smtp-check=dkim", "smtp-auth-results=local", "smtp-received-spf=true").warnings == (
        "command line: smtp-received-spf: no effect on port 25; requires smtp-auth-results, and spf in smtp-check",
    )
    assert loaded("smtp-check=spf", "smtp-auth-results=local", "smtp-received-spf=true").warnings == ()


def test_explicit_dane_without_trusted_resolver_warns():
    [warning] = loaded("delivery-tls-policies=dane").warnings
    assert "expected dns-trust-ad: true as well" in warning
    assert loaded("delivery-tls-policies=dane", "dns-trust-ad=true").warnings == ()
    assert loaded("delivery-tls-policies=mta-sts").warnings == ()
    assert loaded().warnings == ()


@pytest.mark.parametrize(
    ("overrides", "queue"),
    [
        ((), "outbox"),
        (("rabbitmq-results=results",), None),
        (("rabbitmq-failure=failure",), None),
        (("rabbitmq-success=success",), "outbox"),
        (("rabbitmq-inbox=mail", "rabbitmq-outbox=mail", "rabbitmq-results=results"), None),
        (("rabbitmq-inbox=mail", "rabbitmq-outbox=mail"), "mail"),
        (("rabbitmq-dsn=notices",), "notices"),
        (("rabbitmq-dsn=", "rabbitmq-inbox=outbox", "rabbitmq-results=results"), None),
    ],
)
def test_bounces_are_enabled_by_default_without_result_queues(overrides: tuple[str, ...], queue: str | None):
    settings = loaded(*overrides)
    assert (settings.dsn_queue, settings.warnings) == (queue, ())


def test_disabling_bounces_without_failure_queue_warns():
    [warning] = loaded("rabbitmq-dsn=").warnings
    assert "rabbitmq-failure" in warning


def test_public_submission_port_without_required_auth_warns(certificate):
    users = "smtp-auth=hardcoded://ada:secret"
    open_range = ("smtp-port=25,587", "smtp-range=0.0.0.0/0", "smtp-extract=trusted", users, *certificate)
    [warning] = loaded(*open_range).warnings
    assert "port 587" in warning
    assert "smtp-auth-required@587: true" in warning
    assert not loaded(*open_range, "smtp-auth-required@587=true").warnings
    assert not loaded(*open_range, "smtp-range@587=10.0.0.0/8").warnings


def test_auth_required_without_auth_backend_is_rejected():
    assert "port 25 offers no authentication" in load_errors("smtp-auth-required=true")[0]


PUBLIC_PORT = ("smtp-port=25,26", "smtp-range=10.0.0.0/8", "smtp-range@26=0.0.0.0/0;::/0", "smtp-extract=false")


@pytest.mark.parametrize(
    ("keys", "is_reported"),
    [((), True), (("smtp-relay@25=none",), True), (("smtp-relay@26=none",), False), (("rabbitmq-inbox=",), False)],
)
def test_public_port_that_relays_to_the_inbox_causes_a_warning(keys, is_reported):
    assert any("smtp-relay@26" in warning for warning in loaded(*PUBLIC_PORT, *keys).warnings) is is_reported


@pytest.mark.parametrize(
    ("keys", "is_reported"),
    [
        (("smtp-range=10.0.0.0/8",), True),
        ((*PUBLIC_PORT, "smtp-enabled@26=false"), True),
        (("smtp-port=25,587", "smtp-range@587=0.0.0.0/0"), True),
        (PUBLIC_PORT, False),
    ],
)
def test_feedback_address_without_a_public_port_causes_a_warning(keys, is_reported):
    warnings = loaded("feedback-address=bounces@example.org", "smtp-relay=none", *keys).warnings
    assert any("feedback-address" in warning for warning in warnings) is is_reported
