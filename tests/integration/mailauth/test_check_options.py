"""The effect of inbound checks on SMTP replies, the inbox JSON and the message headers."""

from __future__ import annotations

import contextlib
import json
import smtplib
import ssl
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from email.utils import format_datetime
from pathlib import Path
from typing import Any

import pytest
import trustme
from jsonschema import Draft202012Validator

from tests.support.checking_relay import CheckingRelay, Client, inbox, running_checks
from tests.support.dkim_signer import Key, ed25519_key, record, rsa_key, signed
from tests.support.instance import ROOT, free_port, wait_until
from tests.support.received import example
from tests.support.spam_servers import GTUBE, RSPAMD, SPAMD, running_rspamd, running_spamd
from tests.support.waiting import MAX_WAIT_S

CONTENT = (
    b"From: Ada <ada@example.org>\r\nTo: Grace <grace@example.com>\r\nSubject: lunch on Friday\r\n"
    b"Date: " + format_datetime(datetime.now(UTC)).encode() + b"\r\nMessage-ID: <abcdef.1234567@example.org>\r\n\r\n"
    b"Shall we meet at noon, at the place by the river?\r\n"
)
FORGED = b"Authentication-Results: %s;\r\n dmarc=pass header.from=example.org\r\n"
AUTHORIZED_IP, UNAUTHORIZED_IP = "192.0.2.1", "192.0.2.66"
ZONES: dict[str, Any] = {
    "example.org": {"TXT": ["v=spf1 ip4:192.0.2.1 exp=why.example.org -all"]},
    "why.example.org": {"TXT": ["%{i} is not ours"]},
    "_dmarc.example.org": {"TXT": ["v=DMARC1; p=reject"]},
    "1.2.0.192.in-addr.arpa": {"PTR": ["client.test"]},
    "client.test": {"A": ["192.0.2.1"]},
}
SCHEMA = Draft202012Validator(json.loads((ROOT / "docs" / "schema" / "inbox.json").read_text("utf-8")))
QUEUES = {"rabbitmq_local": "local", "rabbitmq_refused": "refused", "rabbitmq_outbox": "out"}


@contextlib.contextmanager
def running_relay(directory: Path, **options: object) -> Iterator[CheckingRelay]:
    """Run a relay with *options* and the zones above."""
    with running_checks(directory, **(QUEUES | options)) as relay:
        relay.dns.zones = dict(ZONES)
        yield relay


@pytest.fixture(scope="module")
def relay(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CheckingRelay]:
    """A relay that rejects SPF and DMARC failures, and adds result headers to mail for its local address."""
    with running_relay(
        tmp_path_factory.mktemp("relay"),
        smtp_check_reject="spf,dmarc",
        smtp_auth_results="local",
        smtp_received_spf="true",
        local="grace@example.com",
    ) as relay:
        yield relay


def take_message(relay: CheckingRelay, queue: str) -> dict[str, Any]:
    """Consume one message from *queue* and validate it against the schema."""
    with contextlib.closing(inbox(relay, queue)) as messages:
        message = next(messages)
    assert [error.message for error in SCHEMA.iter_errors(message)] == []
    return message


def send_message(relay: CheckingRelay, client_ip: str, content: bytes = CONTENT, **envelope: str) -> str:
    """Send a message from ada@example.org and return the reply."""
    with Client(relay.port, client_ip) as client:
        return client.send_message(
            content, envelope.get("mail_from", "ada@example.org"), envelope.get("to", "joan@example.com")
        )


def header_names(message: dict[str, Any]) -> list[str]:
    """Return the names of the header fields."""
    header_lines = message["mime"].split("\r\n\r\n")[0].split("\r\n")
    return [line.split(":")[0] for line in header_lines if line[0] not in " \t"]


def test_local_mail_gets_authentication_results_header_and_forged_one_is_removed(relay: CheckingRelay) -> None:
    """Authentication-Results headers of other servers are kept."""
    forged = FORGED % b"relay.test" + FORGED % b"(x) RELAY.test 1" + FORGED % b"mx.example"
    assert send_message(relay, AUTHORIZED_IP, forged + CONTENT, to="grace@example.com").startswith("250")
    message = take_message(relay, "local")
    assert header_names(message)[:5] == [
        "Return-Path",
        "Authentication-Results",
        "Received-SPF",
        "Received",
        "Authentication-Results",
    ]
    unfolded = message["mime"].replace("\r\n ", " ")
    assert "Authentication-Results: relay.test; spf=pass" in unfolded
    assert "iprev=pass" in unfolded
    assert "dmarc=pass header.from=example.org" in unfolded.split("Received-SPF")[0]
    assert unfolded.count("Authentication-Results:") == 2
    assert "RELAY" not in unfolded
    assert [next(iter(item)) for item in message["checks"]] == ["spf", "dkim", "dmarc", "arc", "iprev"]


def test_relayed_mail_loses_forged_authentication_results_and_has_check_results_only_in_json(
    relay: CheckingRelay,
) -> None:
    assert send_message(relay, AUTHORIZED_IP, FORGED % b"relay.test" + CONTENT).startswith("250")
    message = take_message(relay, "inbox")
    assert header_names(message)[:2] == ["Received", "From"]
    assert message["checks"][0]["spf"] == "pass"


def test_spf_failure_is_rejected_with_explanation_from_sender_domain(relay: CheckingRelay) -> None:
    reply = send_message(relay, UNAUTHORIZED_IP)
    assert reply == "550 5.7.23 SPF: example.org explains: 192.0.2.66 is not ours"
    message = take_message(relay, "refused")
    assert message["refused"] == {
        "code": 550,
        "status": "5.7.23",
        "reason": "SPF: 192.0.2.66 is not ours",
        "stage": "check",
    }
    assert message["checks"][0]["spf"] == "fail"


def test_dmarc_failure_is_rejected_under_reject_policy(relay: CheckingRelay) -> None:
    assert send_message(relay, UNAUTHORIZED_IP, mail_from="") == "550 5.7.1 rejected per DMARC policy for example.org"
    assert take_message(relay, "refused")["refused"]["stage"] == "check"
    line = next(line for line in reversed(relay.events("message.refused")) if line.get("dmarc"))
    assert (line["spf"], line["dkim"], line["dmarc"]) == ("none", "none", "fail")


def test_dns_failure_during_spf_and_dmarc_checks_does_not_reject_mail(relay: CheckingRelay) -> None:
    relay.dns.zones = ZONES | {"silent.test": "SERVFAIL", "_dmarc.silent.test": "SERVFAIL"}
    content = CONTENT.replace(b"ada@example.org", b"ada@silent.test")
    assert send_message(relay, UNAUTHORIZED_IP, content, mail_from="ada@silent.test").startswith("250")
    checks = {next(iter(item)): next(iter(item.values())) for item in take_message(relay, "inbox")["checks"]}
    assert (checks["spf"], checks["dmarc"]) == ("temperror", "temperror")
    undecided = [event["check"] for event in relay.events("check.undecided")]
    assert undecided == ["spf", "dmarc"]


def test_rsa_and_ed25519_signatures_verify_on_large_message_unless_modified(relay: CheckingRelay) -> None:
    large = CONTENT + b"a line of mail, and another one after it, until it is large\r\n" * 35_000
    keys: dict[str, Key] = {"s1": ed25519_key(), "s2": rsa_key()}
    for selector, key in keys.items():
        large = signed(large, key, {"d": "example.org", "s": selector})
    texts = {selector: record(key) for selector, key in keys.items()}
    relay.dns.zones = ZONES | {
        f"{selector}._domainkey.example.org": {"TXT": [[text[at : at + 255] for at in range(0, len(text), 255)]]}
        for selector, text in texts.items()
    }
    for content, expected in ((large, "pass"), (large[:-3] + b"X\r\n", "fail")):
        assert send_message(relay, AUTHORIZED_IP, content).startswith("250")
        checks = take_message(relay, "inbox")["checks"]
        assert [(item["dkim"], item["selector"]) for item in checks if "dkim" in item] == [
            (expected, "s2"),
            (expected, "s1"),
        ]
        assert next(item["aligned"] for item in checks if "dmarc" in item) == {"spf": True, "dkim": expected == "pass"}


def test_authenticated_user_is_not_rejected_for_spf_or_dmarc_failure(tmp_path: Path) -> None:
    issued = trustme.CA().issue_cert("relay.test")
    issued.private_key_and_cert_chain_pem.write_to_path(str(tmp_path / "relay.pem"))
    pem = tmp_path / "relay.pem"
    with running_relay(
        tmp_path, smtp_check_reject="spf,dmarc", smtp_auth="hardcoded://ada:secret", smtp_certificate=pem, smtp_key=pem,
        smtp_proxy="", smtp_relay="range",
    ) as relay:  # fmt: skip
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with smtplib.SMTP("127.0.0.1", relay.port, timeout=MAX_WAIT_S) as client:
            client.starttls(context=context)
            with pytest.raises(smtplib.SMTPDataError) as caught:
                client.sendmail("ada@example.org", ["joan@example.com"], CONTENT)
            assert caught.value.smtp_code == 550
            client.login("ada", "secret")
            client.sendmail("ada@example.org", ["joan@example.com"], CONTENT)
        message = take_message(relay, "inbox")
    assert (message["connection"]["user"], message["checks"][0]["spf"]) == ("ada", "fail")


@pytest.mark.peers
def test_spamassassin_rejects_spam_accepts_ham_and_fails_open_when_unavailable(tmp_path: Path) -> None:
    if not Path(SPAMD).exists():
        pytest.skip("install spamd (Debian package) to run this")
    (tmp_path / "spamd").mkdir()
    (tmp_path / "spamd").chmod(0o777)
    with running_spamd(tmp_path / "spamd") as port:
        options = {"smtp_check": "spam", "smtp_check_reject": "spam", "spamassassin_port": port}
        with running_relay(tmp_path, **options) as relay:
            spam = CONTENT + GTUBE + b"\r\n"
            assert send_message(relay, AUTHORIZED_IP, spam) == "550 5.7.1 message rejected as spam"
            refused = take_message(relay, "refused")
            assert (refused["checks"][0]["spam"], "GTUBE" in refused["checks"][0]["rules"]) == ("spam", True)
            assert send_message(relay, AUTHORIZED_IP).startswith("250")
            assert take_message(relay, "inbox")["checks"][0]["spam"] == "ham"
            relay.options["spamassassin-port"] = free_port()
            relay.write_configuration()
            relay.run_command("reload")
            deadline = time.monotonic() + MAX_WAIT_S
            while (reply := send_message(relay, AUTHORIZED_IP, spam)).startswith("550") and time.monotonic() < deadline:
                time.sleep(0.1)
            assert reply.startswith("250")
            assert take_message(relay, "inbox")["checks"] == [
                {"spam": "temperror", "engine": "spamassassin", "reason": "the spam filter is unavailable"}
            ]
            assert relay.events("spam.filter_lost")


def test_guide_configuration_rejects_dmarc_failures_and_adds_result_header(tmp_path: Path) -> None:
    options = example("inbound-checks.md", "smtp-auth-results", {})
    assert options["smtp-check-reject"] == "dmarc"
    settings = {key.replace("-", "_"): value for key, value in options.items()}
    with running_relay(tmp_path, smtp_parse="headers", **settings) as relay:
        assert send_message(relay, UNAUTHORIZED_IP).startswith("550 5.7.1")
        history = tmp_path / "data" / "history"
        wait_until(lambda: any(b'"lunch on Friday"' in file.read_bytes() for file in history.glob("*")), "the subject")
        assert send_message(relay, AUTHORIZED_IP).startswith("250")
        assert header_names(take_message(relay, "inbox"))[:2] == ["Authentication-Results", "Received"]
        assert send_message(relay, "172.18.0.1").startswith("250")  # an application on Docker's network
        assert take_message(relay, "inbox")["checks"][-1]["dmarc"] == "fail"


@pytest.mark.peers
def test_guide_configuration_for_rspamd_rejects_spam_and_reports_score(tmp_path: Path) -> None:
    if not Path(RSPAMD).exists():
        pytest.skip("install rspamd (Debian package) to run this")
    (tmp_path / "rspamd").mkdir()
    with running_rspamd(tmp_path / "rspamd") as port:
        options = example("inbound-checks.md", "rspamd-address", {"127.0.0.1:11333": f"127.0.0.1:{port}"})
        settings: dict[str, object] = {key.replace("-", "_"): value for key, value in options.items()}
        with running_relay(tmp_path, smtp_auth_results="nonlocal", **settings) as relay:
            assert send_message(relay, AUTHORIZED_IP, CONTENT + GTUBE + b"\r\n") == "550 5.7.1 message rejected as spam"
            assert send_message(relay, AUTHORIZED_IP, CONTENT + b"bargain\r\n").startswith("250")
            message = take_message(relay, "inbox")
    spam = next(item for item in message["checks"] if "spam" in item)
    assert (spam["spam"], spam["action"], spam["engine"]) == ("ham", "add header", "rspamd")
    assert "x-spam=ham policy.score=7.5 policy.threshold=15" in message["mime"].replace("\r\n ", " ")
