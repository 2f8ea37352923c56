"""Run the inbound flow on a saved message, without a connection, a broker or a configuration."""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Sequence
from dataclasses import replace
from typing import cast

from mtaq.broker.port import Broker
from mtaq.config.settings import build_settings
from mtaq.model.address import Address
from mtaq.model.message import ConnectionInfo
from mtaq.model.queue_message import QueueMessage
from mtaq.model.text_file import to_utf8
from mtaq.model.times import utc_now
from mtaq.protocols.mime.addresses import extract_addresses
from mtaq.protocols.mime.headers import iter_fields
from mtaq.protocols.mime.words import decode_header_bytes
from mtaq.protocols.smtp.data import normalize_line_endings
from mtaq.protocols.smtp.grammar import parse_mailbox
from mtaq.protocols.smtp.server_events import MailTransaction
from mtaq.receive.intake import Intake, IntakeOptions
from mtaq.receive.message import SessionContext, merge_recipients
from mtaq.receive.policy import PortPolicy
from mtaq.receive.rejected_mail import RejectedMailSaver
from mtaq.rules.database import Database
from mtaq.rules.hostnames import Hostnames
from mtaq.rules.state import State
from mtaq.telemetry.events import EventLog, open_sink

_SERVER_ID = "test"
_CONNECTION = ConnectionInfo(
    local_ip="127.0.0.1", local_port=25, remote_ip="127.0.0.1", remote_port=50000, helo="localhost"
)
#: An mbox separator, or the byte count that starts a file of Apple Mail.
_match_preamble = re.compile(rb"[\r\n]*(?:From (?![ \t]*:)[^\r\n]*|(?P<size>[0-9]{1,10}) *)(?:\r\n?|\n)").match


def clean_saved_message(saved: bytes) -> bytes:
    """Return the message in a file as SMTP would carry it, without what an editor or a mail client has added."""
    content = to_utf8(saved)
    if preamble := _match_preamble(content):
        content = content[preamble.end() :][: int(preamble["size"] or len(content))]
    return normalize_line_endings(content.lstrip(b"\r\n"))


def find_addresses(content: bytes, *names: bytes) -> list[Address]:
    """Return the valid addresses in the headers with the lowercase *names*."""
    addresses = []
    for field in iter_fields(content):
        for text in extract_addresses(decode_header_bytes(field.value)) if field.name.lower() in names else ():
            with contextlib.suppress(ValueError):
                addresses.append(parse_mailbox(text, strict=False, smtputf8=True))
    return addresses


async def receive_offline(content: bytes, sender: Address | None, recipients: Sequence[Address]) -> list[QueueMessage]:
    """Return what the SMTP server would put in the inbox, with the default settings and a client on localhost.

    Raises:
        ValueError: The server would reject the message.
    """
    state, policy, events = _build_relay()
    collector = _Collector()
    broker = cast(Broker, collector)
    intake = Intake(
        IntakeOptions(inbox="inbox", server_id=_SERVER_ID, broker_max_bytes=None),
        broker=broker,
        state=state,
        rejected_mail=RejectedMailSaver(
            None, broker=broker, track_task=lambda _: None, server_id=_SERVER_ID, clock=utc_now
        ),
        events=events,
        clock=utc_now,
    )
    transaction = MailTransaction(
        reverse_path=sender,
        body="7bit" if content.isascii() else "8bitmime",
        smtputf8=not all(address.is_ascii for address in (sender, *recipients) if address is not None),
        forward_paths=list(recipients),
    )
    merge_recipients(transaction)
    context = SessionContext(session_id="test", connection=_CONNECTION, hostname="localhost", esmtp=True, policy=policy)
    reply = await intake.accept(transaction, content, context)
    if reply.code != 250:
        raise ValueError(f"the SMTP server would reject this message: {reply}")
    return collector.messages


@functools.cache
def _build_relay() -> tuple[State, PortPolicy, EventLog]:
    """Build the parts that ``Intake`` consults. The state is never started, so it has no rules and opens no file."""
    settings = build_settings({})
    events = EventLog(open_sink([]), node=_SERVER_ID, clock=utc_now, level="error")
    state = State(Database(settings.database_address), events=events, clock=utc_now, ttl_s=0, poll_s=0)
    options = replace(settings.reception, smtp_hostname="localhost")
    policy = PortPolicy(options, port=25, hostnames=Hostnames(state), broker_max_bytes=None, starttls=False)
    return state, policy, events


class _Collector:
    """The part of ``Broker`` that ``Intake`` uses."""

    def __init__(self) -> None:
        self.messages: list[QueueMessage] = []

    async def publish(self, queue: str, message: QueueMessage, *, timeout_s: float) -> None:
        self.messages.append(message)
