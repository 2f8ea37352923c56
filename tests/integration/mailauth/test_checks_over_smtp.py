"""The SPF, DKIM, ARC and DMARC test vectors, sent over SMTP and checked in the inbox JSON.

One relay serves all cases of a suite, and its DNS server gets new zones for each case. The expectations are those
of ``tests/conformance``.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from tests.conformance.test_dmarc import zones as dmarc_zones
from tests.conformance.vectors import cases, departs, home
from tests.support.checking_relay import CheckingRelay, Client, CommandRejected, inbox, running_checks
from tests.support.dkim_signer import ed25519_key, record, signed
from tests.support.queues import unique_name
from tests.support.rabbitmq import RabbitNode
from tests.support.zones import openspf_zones, split_zones

CONTENT = b"From: ada@example.org\r\nSubject: hello\r\n\r\nhello\r\n"

#: Zone entries for failures that the resolver caches for five seconds.
FAILURES = ("SERVFAIL", "REFUSED", "FORMERR", "ETIMEOUT", "SILENT")
FAILURE_S = 5.2

Check = dict[str, Any]


@dataclass
class CheckClient:
    """A relay and the messages that it publishes.

    Attributes:
        messages: The inbox.
        failed: When each name was last served with a DNS failure.
    """

    relay: CheckingRelay
    messages: Iterator[dict[str, Any]]
    failed: dict[str, float] = field(default_factory=dict)

    def checks(
        self, zones: dict[str, Any], content: bytes, *, client_ip: str = "192.0.2.1", helo: str = "client.test",
        mail_from: str = "",
    ) -> list[Check]:  # fmt: skip
        """Send a message while the DNS server serves *zones*, and return its ``checks``."""
        if zones != self.relay.dns.zones:
            self._wait_for_cached_failures(f"{zones} {helo} {mail_from} {content!r}")
        self.failed |= dict.fromkeys(failing_names(zones), time.monotonic())
        self.relay.dns.zones = zones
        with Client(self.relay.port, client_ip, helo) as client:
            reply = client.send_message(content, mail_from)
            assert reply.startswith("250"), reply
        found: list[Check] = next(self.messages)["checks"]
        return found

    def _wait_for_cached_failures(self, case_text: str) -> None:
        """Wait until cached DNS failures expire, because different cases use the same names."""
        expires_at = max((at + FAILURE_S for name, at in self.failed.items() if name in case_text), default=0.0)
        time.sleep(max(0.0, expires_at - time.monotonic()))


def failing_names(zones: dict[str, Any]) -> list[str]:
    """Return the names for which *zones* have a failure."""
    return [name for name, entry in zones.items() if any(word in str(entry) for word in FAILURES)]


@contextlib.contextmanager
def start_relay(directory: Path, *, address: str = "", queue: str = "inbox") -> Iterator[CheckClient]:
    """Run a relay that publishes to *queue*."""
    with (
        running_checks(directory, address=address, rabbitmq_inbox=queue, rabbitmq_outbox=f"{queue}-out") as relay,
        contextlib.closing(inbox(relay, queue)) as messages,
    ):
        yield CheckClient(relay, messages)


@pytest.fixture(scope="module", params=["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def checker(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[CheckClient]:
    """A relay on each broker."""
    directory = tmp_path_factory.mktemp("checks")
    if request.param == "embedded":
        with start_relay(directory) as checker:
            yield checker
    else:
        node: RabbitNode = request.getfixturevalue("rabbitmq")
        with start_relay(directory, address=node.address, queue=unique_name("checks")) as checker:
            yield checker


def first_check(checks: list[Check], name: str) -> Check:
    """Return the first item of a check."""
    return next(item for item in checks if name in item)


def find_mismatches(suite: str, passes: Callable[[dict[str, Any]], bool | None]) -> tuple[list[str], list[str]]:
    """Return the IDs of the cases with unexpected results, and of those that cannot be sent over SMTP."""
    mismatched, not_sendable = [], []
    for case in sorted(cases(suite), key=lambda case: any(word in str(case) for word in ("TIMEOUT", *FAILURES))):
        try:
            if passes(case) is departs(suite, case["id"]):
                mismatched.append(str(case["id"]))
        except CommandRejected:
            not_sendable.append(str(case["id"]))
    return mismatched, not_sendable


# SPF.

#: Cases whose HELO name or envelope sender the SMTP server rejects.
NOT_SMTP = {
    "Initial processing/emptylabel",
    "Initial processing/nolocalpart",
    "Initial processing/toolonglabel",
}


def test_openspf_suite_gives_expected_results_over_smtp(checker: CheckClient) -> None:
    def passes(case: dict[str, Any]) -> bool:
        zones = openspf_zones(case["scenario"]["zonedata"])
        checks = checker.checks(
            zones, CONTENT, client_ip=case["host"], helo=case["helo"], mail_from=case["mailfrom"]
        )  # fmt: skip
        spf = first_check(checks, "spf")
        explained = "explanation" not in case or case["explanation"] in ("DEFAULT", spf["explanation"])
        return spf["spf"] in case["result"] and explained

    mismatched, not_sendable = find_mismatches("spf/rfc7208", passes)
    assert mismatched == []
    assert set(not_sendable) == NOT_SMTP


# DKIM and ARC.


@pytest.mark.parametrize("suite", ["chasquid", "dkim_verifier", "dkimpy", "mail-auth"])
def test_dkim_test_vectors_give_expected_results_over_smtp(checker: CheckClient, suite: str) -> None:
    def passes(case: dict[str, Any]) -> bool:
        content = (home(f"dkim/{suite}") / case["file"]).read_bytes()
        results = [item["dkim"] for item in checker.checks(split_zones(case["zone"]), content) if "dkim" in item]
        return ("pass" if "pass" in results else results[0]) in case["accept"]

    assert find_mismatches(f"dkim/{suite}", passes) == ([], [])


def test_arc_test_vectors_give_expected_results_over_smtp(checker: CheckClient) -> None:
    def passes(case: dict[str, Any]) -> bool:
        content = case["message"].replace("\n", "\r\n").encode()
        checks = checker.checks(split_zones(case["scenario"]["zone"]), content)
        return first_check(checks, "arc")["arc"] in case["accept"]

    assert find_mismatches("arc/validation", passes) == ([], [])


# DMARC.


def test_dmarc_test_vectors_give_expected_results_and_policies_over_smtp(checker: CheckClient) -> None:
    def passes(case: dict[str, Any]) -> bool:
        expected = case["expect"]
        zones, content, mail_from = dmarc_case(case)
        dmarc = first_check(checker.checks(zones, content, mail_from=mail_from), "dmarc")
        applied = dmarc["disposition"] if dmarc["dmarc"] == "fail" else expected.get("disposition_policy")
        return (
            dmarc["dmarc"] == expected.get("result", dmarc["dmarc"])
            and applied == expected.get("disposition_policy", applied)
            and dmarc.get("policy") == expected.get("record", {}).get("p", dmarc.get("policy"))
        )

    assert find_mismatches("dmarc/mailauth", passes) == ([], [])


def dmarc_case(case: dict[str, Any]) -> tuple[dict[str, Any], bytes, str]:
    """Return the zones, content and envelope sender that make SPF and DKIM pass for the domains of *case*."""
    zones = {name: dict(entry) if isinstance(entry, dict) else entry for name, entry in dmarc_zones(case).items()}
    addresses = [case["from"]] if isinstance(case["from"], str) else case["from"]
    content = f"From: {', '.join(addresses)}\r\nSubject: hello\r\n\r\nhello\r\n".encode()
    mail_from = ""
    for domain in case["spf_pass"]:
        mail_from = f"bounce@{domain}"
        zones.setdefault(domain, {})["TXT"] = ["v=spf1 +all"]
    for domain in case["dkim_pass"]:
        content = signed(content, ed25519_key(), {"d": domain, "h": "from:subject"})
        zones[f"s1._domainkey.{domain}"] = {"TXT": [record(ed25519_key())]}
    return zones, content, mail_from
