"""The LMTP dialog, its transcripts, and its route rules."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from mtaq.deliver.attempt_result import AttemptResult, PeerInfo
from mtaq.deliver.recipient_privacy import separate_results
from mtaq.protocols.smtp.client_session import ClientSession
from mtaq.rules.rows import to_json
from mtaq.rules.rule import declared_arguments
from mtaq.rules.types.route import RouteRule
from mtaq.telemetry.transcript import RECEIVED, SENT
from tests.unit.protocols.smtp.test_client_session import BOB, CEM, DAN, EHLO, begun, codes, sent

pytestmark = pytest.mark.compiled

NOW = datetime(2026, 3, 1, tzinfo=UTC)
ENVELOPE_REPLIES = b"250 sender\r\n250 bob\r\n550 cem\r\n250 dan\r\n354 go\r\n"


def greeted_session() -> ClientSession:
    session = ClientSession("out.test", is_lmtp=True)
    session.receive_data(b"220 mailboxes.test\r\n")
    assert sent(session) == b"LHLO out.test\r\n"
    return session


@pytest.mark.parametrize(("last_reply", "code"), [(b"250 saved\r\n", 250), (b"421 closing\r\n", 421)])
def test_each_accepted_recipient_waits_for_its_own_reply(last_reply: bytes, code: int) -> None:
    session = greeted_session()
    session.receive_data(EHLO)
    begun(session, BOB, CEM, DAN)
    session.receive_data(ENVELOPE_REPLIES)
    sent(session)
    session.receive_data(b"452-over\r\n452 quota\r\n")
    assert (codes(session), session.step.phase) == ([("message", 452), ("rcptto", 550), None], "dot")
    assert not session.ready
    session.receive_data(last_reply)
    assert codes(session) == [("message", 452), ("rcptto", 550), ("message", code)]
    assert not session.pending


def test_smtp_server_is_not_sent_helo_after_rejecting_lhlo() -> None:
    session = greeted_session()
    session.receive_data(b"500 unknown command\r\n")
    assert (sent(session), session.rejection.state) == (b"", "ehlo")


def test_transcript_hides_the_other_recipients_final_replies() -> None:
    commands = b"MAIL FROM:<>\r\n" + b"".join(b"RCPT TO:<%b>\r\n" % str(to).encode() for to in (BOB, CEM, DAN))
    transcript = [
        (0.0, SENT, commands + b"DATA\r\n"),
        (0.0, RECEIVED, ENVELOPE_REPLIES + b"552-full\r\n552 full\r\n250 saved\r\n"),
    ]
    result = AttemptResult(state="message", result="error", description="", peer=PeerInfo(host="mailboxes.test"))
    results = separate_results([result] * 3, (BOB, CEM, DAN), transcript, 0, is_lmtp=True)
    received = [b"".join(data for _, way, data in each.peer.transcript if way == RECEIVED) for each in results]
    assert [text.partition(b"354 go\r\n")[2] for text in received] == [
        b"552-full\r\n552 full\r\n",
        b"",
        b"250 saved\r\n",
    ]


@pytest.mark.parametrize(
    ("text", "server"), [("Dovecot", "dovecot:24"), ("inet:[::1]:2424", "[::1]:2424"), ("unix:/run/lmtp", "/run/lmtp")]
)
def test_lmtp_server_address_is_parsed(text: str, server: str) -> None:
    assert declared_arguments(RouteRule)["lmtp"].options["type"](text) == server


@pytest.mark.parametrize("text", ["dovecot:25", "unix:private/lmtp", "run/lmtp", "/" + "x" * 107, "/run/\0"])
def test_invalid_server_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="expected"):
        declared_arguments(RouteRule)["lmtp"].options["type"](text)


def test_lmtp_route_is_stored_with_unresolvable_host_for_older_versions() -> None:
    stored = to_json(RouteRule(name="mailboxes", lmtp="dovecot:24", created_at=NOW))
    assert stored["hosts"] == ["lmtp.invalid"]
