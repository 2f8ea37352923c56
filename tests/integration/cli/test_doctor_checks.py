"""The SMTP, outbound and policy checks of ``mtaq doctor``."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
import trustme

from mtaq.admin.diagnostics.finding import ERROR, OK, Severity
from mtaq.admin.diagnostics.rabbitmq_policies import find_unsafe_policies
from mtaq.admin.diagnostics.routes import check_routes
from mtaq.admin.diagnostics.smtp import check_ports
from mtaq.config import Settings, load
from tests.support.instance import Relay, free_port


@pytest.fixture(scope="module")
def relay(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Relay]:
    """A relay with TLS and AUTH."""
    directory: Path = tmp_path_factory.mktemp("relay")
    pem = directory / "relay.pem"
    trustme.CA().issue_cert("relay.test").private_key_and_cert_chain_pem.write_to_path(pem)
    relay = Relay(
        directory, f"embedded://{directory}/queue", smtp_threads=1, smtp_certificate=pem, smtp_key=pem,
        smtp_secure_port=free_port(), smtp_auth="hardcoded://ann:s3cret", smtp_sink_address="127.0.0.1",
        smtp_sink_port=free_port(), rabbitmq_inbox="outbox", rabbitmq_outbox="outbox",
    )  # fmt: skip
    try:
        relay.start()
        relay.wait_ready()
        yield relay
    finally:
        relay.cleanup()


def settings_of(relay: Relay, *overrides: str) -> Settings:
    """Load the relay's configuration."""
    return load(path=str(relay.configuration), environ={}, overrides=overrides)


async def test_doctor_probes_starttls_and_implicit_tls_ports_up_to_auth(relay: Relay) -> None:
    starttls, implicit = [finding async for finding in check_ports(settings_of(relay))]
    assert (starttls.severity, implicit.severity) == (OK, OK)
    assert "EHLO, STARTTLS, AUTH" in starttls.text
    assert "EHLO, AUTH" in implicit.text


@pytest.mark.parametrize(
    ("password", "security", "severity", "detail"),
    [
        ("s3cret", "optional", OK, "STARTTLS, AUTH"),
        ("s3cret", "verified", ERROR, "certificate"),
        ("typ0", "required", ERROR, "535"),
    ],
)
async def test_doctor_reports_wrong_smarthost_password_or_untrusted_certificate(
    relay: Relay, password: str, security: str, severity: Severity, detail: str
) -> None:
    settings = settings_of(
        relay, "--smarthost=127.0.0.1", f"--smarthost-port={relay.port}", "--smarthost-username=ann",
        f"--smarthost-password={password}", f"--smarthost-security={security}",
    )  # fmt: skip
    finding = await anext(check_routes(settings, {}))
    assert finding.severity is severity, finding
    assert detail in finding.text
    assert password not in finding.text


async def test_doctor_recognizes_smarthost_that_expects_implicit_tls(relay: Relay, monkeypatch) -> None:
    monkeypatch.setattr("mtaq.admin.diagnostics.smtp._TIMEOUT_S", 3.0)
    [port] = settings_of(relay).listen.smtp_secure_port
    finding = await anext(check_routes(settings_of(relay, f"--smarthost=127.0.0.1:{port}"), {}))
    assert finding.severity is ERROR
    assert finding.fix.endswith(f"delivery-secure-port: 465,{port}")
    finding = await anext(check_routes(settings_of(relay, f"--smarthost=127.0.0.1:{free_port()}"), {}))
    assert "delivery-secure-port" not in finding.fix


MTAQ_QUEUE_ARGUMENTS = {"x-delivery-limit": 1_000_000, "x-overflow": "reject-publish"}


@pytest.mark.parametrize(
    ("kind", "arguments", "policy", "is_unsafe"),
    [
        ("quorum", MTAQ_QUEUE_ARGUMENTS, {}, False),
        ("quorum", {}, {}, True),
        ("quorum", MTAQ_QUEUE_ARGUMENTS, {"delivery-limit": 20}, True),
        ("quorum", MTAQ_QUEUE_ARGUMENTS, {"delivery-limit": -1}, False),
        ("quorum", MTAQ_QUEUE_ARGUMENTS, {"max-length": 5}, False),
        ("quorum", MTAQ_QUEUE_ARGUMENTS, {"max-length": 5, "overflow": "drop-head"}, True),
        ("classic", MTAQ_QUEUE_ARGUMENTS, {"max-length": 5, "overflow": "drop-head"}, False),
    ],
)
def test_unsafe_queue_detection_follows_rabbitmq_policy_precedence(
    kind: str, arguments: object, policy: object, is_unsafe: bool
) -> None:
    """The lower delivery limit wins; a policy's overflow setting wins only on quorum queues."""
    queue = {"name": "q", "type": kind, "arguments": arguments, "policy": "p", "effective_policy_definition": policy}
    assert any(find_unsafe_policies([queue], "/")) is is_unsafe
