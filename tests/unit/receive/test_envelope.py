"""Accepting or rejecting MAIL and RCPT."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Literal

import pytest

from mtaq.model.address import Address
from mtaq.model.decision import Decision, accept, defer, reject
from mtaq.model.reply import Reply
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.server_events import Mail, MailTransaction, Rcpt
from mtaq.receive.domains import DomainCheck
from mtaq.receive.envelope import EnvelopeHandler, ReplyOrCoroutine
from mtaq.receive.message import SessionContext
from mtaq.receive.policy import PortPolicy
from tests.unit.receive.fakes import Counts, Domains, ManualBroker, Names, State, event_log, facts, no_evidence, policy

pytestmark = pytest.mark.compiled

ADA, GRACE, LOCAL = Address("ada", "example.org"), Address("grace", "example.com"), Address("box", "here.test")
NOWHERE, POSTMASTER = Address("x", "nowhere.test"), Address("postmaster", "")


class Hook:
    """A hook that records its calls in ``asked`` and answers with *decide*."""

    def __init__(self, decide: Callable[[dict[str, Any]], Decision] = lambda _: accept()) -> None:
        self.decide = decide
        self.asked: list[dict[str, Any]] = []

    async def sender(self, session: dict[str, Any]) -> Decision:
        """Decide."""
        self.asked.append(session)
        return self.decide(session)

    recipient = message = sender


class Harness:
    """The envelope handler with a session and a transaction."""

    def __init__(self, hook: Hook | None = None, **options: str) -> None:
        events, self.lines = event_log()
        self.state, self.resolver = State(), Domains()
        self.state.local.add(LOCAL)
        self.resolver.unknown.add("nowhere.test")
        self.handler = EnvelopeHandler(
            state=self.state, rates=Counts(), domains=DomainCheck(self.resolver),
            rejected_mail=no_evidence(ManualBroker()), events=events, now=lambda: 0.0,
        )  # fmt: skip
        port = policy(**options)
        port.hook = hook
        self.facts: SessionContext = facts(port)
        self.transaction = MailTransaction(reverse_path=ADA)

    def sender(self, path: Address | None = ADA) -> ReplyOrCoroutine:
        """Send MAIL."""
        return self.handler.handle_mail(Mail(path, None, "7bit", smtputf8=False), self.facts)

    def recipient(self, path: Address = GRACE) -> ReplyOrCoroutine:
        """Send RCPT."""
        return self.handler.handle_rcpt(Rcpt(path), self.transaction, self.facts)

    def refusals(self) -> list[tuple[Any, ...]]:
        """Return the logged rejections."""
        return [(line["reverse_path"], line.get("forward_path"), line["reply_code"]) for line in self.lines.records]


async def resolve_reply(answer: ReplyOrCoroutine) -> Reply:
    """Return the reply, awaiting it if necessary."""
    return answer if isinstance(answer, Reply) else await answer


def test_replies_are_immediate_without_dns_or_hooks() -> None:
    harness = Harness()
    assert harness.sender() is codes.SENDER_OK
    assert harness.sender(None) is codes.SENDER_OK
    assert harness.recipient() is codes.RECIPIENT_OK
    assert harness.refusals() == []


def test_rate_limit_is_checked_before_sender_domain_and_hook() -> None:
    hook = Hook()
    harness = Harness(hook, smtp_rate_per_ip="1", smtp_sender_domain="resolvable")
    answer = harness.sender(NOWHERE)
    assert not isinstance(answer, Reply)
    answer.close()
    assert harness.sender(NOWHERE) is codes.RATE_EXCEEDED
    assert hook.asked == []
    assert harness.refusals() == [("x@nowhere.test", None, 450)]


def test_auth_required_port_rejects_unauthenticated_sender() -> None:
    harness = Harness()
    harness.facts.policy.options = replace(harness.facts.policy.options, smtp_auth_required=True)
    assert harness.sender() is codes.AUTH_REQUIRED
    assert harness.sender(None) is codes.AUTH_REQUIRED
    harness.facts = replace(harness.facts, connection=replace(harness.facts.connection, user="ada"))
    assert harness.sender() is codes.SENDER_OK


@pytest.mark.parametrize(("relay", "answer"), [("authenticated", codes.AUTH_REQUIRED), ("none", codes.RELAY_DENIED)])
def test_client_without_relay_permission_reaches_only_local_addresses(
    relay: Literal["authenticated", "none"], answer: Reply
) -> None:
    harness = Harness()
    options = replace(harness.facts.policy.options, smtp_relay=relay)
    port = PortPolicy(options, port=25, hostnames=Names(), broker_max_bytes=None, starttls=False)
    harness.facts = replace(harness.facts, policy=port)
    assert harness.recipient(LOCAL) is codes.RECIPIENT_OK
    assert harness.recipient() is answer
    assert harness.refusals() == [("ada@example.org", "grace@example.com", answer.code)]


@pytest.mark.parametrize("hook", [None, Hook()], ids=["alone", "with a hook"])
async def test_unresolvable_domains_are_rejected_except_for_local_recipients(hook: Hook | None) -> None:
    harness = Harness(hook, smtp_sender_domain="resolvable", smtp_recipient_domain="resolvable")
    harness.state.local.add(Address("box", "nowhere.test"))
    assert await resolve_reply(harness.sender(NOWHERE)) is codes.BAD_SENDER_DOMAIN
    assert await resolve_reply(harness.recipient(NOWHERE)) is codes.BAD_RECIPIENT_DOMAIN
    if hook is not None:
        assert hook.asked == []
    for accepted in (harness.sender(), harness.sender(None), harness.recipient(), harness.recipient(POSTMASTER)):
        assert (await resolve_reply(accepted)).is_positive
    assert (await resolve_reply(harness.recipient(Address("box", "nowhere.test")))).is_positive


@pytest.mark.parametrize("hook", [None, Hook()], ids=["alone", "with a hook"])
async def test_unqualified_addresses_are_rejected_unless_allowed(hook: Hook | None) -> None:
    bare = Address("grace", "")
    for requirement, is_positive in (("qualified", False), ("any", True)):
        harness = Harness(hook, smtp_sender_domain=requirement, smtp_recipient_domain=requirement)
        assert (await resolve_reply(harness.sender(bare))).is_positive is is_positive
        assert (await resolve_reply(harness.recipient(bare))).is_positive is is_positive
        assert (await resolve_reply(harness.recipient(POSTMASTER))).is_positive


async def test_hook_gets_envelope_and_its_reply_is_sent_and_logged() -> None:
    hook = Hook(lambda asked: reject("no") if asked["hook"] == "sender" else defer("later"))
    harness = Harness(hook)
    assert await resolve_reply(harness.sender()) == Reply(550, "5.7.1", ("no",))
    assert await resolve_reply(harness.recipient()) == Reply(451, "4.7.1", ("later",))
    client = {"ip": "198.51.100.7", "port": 40112, "helo": "client.test", "esmtp": True, "secure": False}
    assert hook.asked == [
        {"hook": "sender", "hostname": "relay.test", "client": client, "envelope": "ada@example.org"},
        {
            "hook": "recipient",
            "hostname": "relay.test",
            "client": client,
            "envelope": "ada@example.org",
            "recipient": "grace@example.com",
        },
    ]
    assert harness.refusals() == [("ada@example.org", None, 550), ("ada@example.org", "grace@example.com", 451)]


def test_address_verification_probe_can_check_recipients_but_not_send() -> None:
    harness = Harness(smtp_probe_senders="ada@example.org")
    assert harness.recipient() is codes.RECIPIENT_OK
    assert harness.transaction.rejection is codes.PROBES_ONLY


async def test_address_verification_probe_skips_sender_checks_but_not_recipient_hook() -> None:
    hook = Hook(lambda _: reject())
    harness = Harness(hook, smtp_probe_senders=str(NOWHERE), smtp_sender_domain="resolvable")
    assert await resolve_reply(harness.sender(NOWHERE)) is codes.SENDER_OK
    assert hook.asked == []
    assert (await resolve_reply(harness.sender(ADA))).code == 550
    assert await resolve_reply(harness.sender(NOWHERE._replace(local_part="y"))) is codes.BAD_SENDER_DOMAIN
    harness.transaction = MailTransaction(reverse_path=NOWHERE)
    assert (await resolve_reply(harness.recipient())).code == 550
    assert harness.transaction.rejection is codes.PROBES_ONLY
