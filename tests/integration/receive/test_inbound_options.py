"""Domain validation, probe senders, tags and journal copies, configured as in docs/guide/inbound-smtp.md."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.dns_server import DnsServer
from tests.support.instance import Relay, free_port
from tests.support.raw_smtp import RawSmtpClient
from tests.support.received import example, received

CONTENT = b"Subject: hello\r\n\r\nhello\r\n"
ZONES = {
    "good.test": {"MX": [[10, "mx.good.test"]]},
    "address.test": {"AAAA": ["2001:db8::1"]},
    "null.test": {"MX": [[0, "."]]},
    "silent.test": "SILENT",
}


class InboundServer:
    """An SMTP server on two ports that uses a test DNS server."""

    def __init__(self, directory: Path, dns: DnsServer) -> None:
        self.address = f"embedded://{directory / 'queue'}"
        self.other_port = free_port()
        self.relay = Relay(
            directory, self.address, command="receive", dns_nameserver=f"127.0.0.1:{dns.port}", dns_attempts=1,
            dns_interval=1, dns_timeout=1, smtp_threads=1,
        )  # fmt: skip
        ports = {"@2525": f"@{self.other_port}", "@25:": f"@{self.relay.port}:", "25,2525": self.ports}
        self.relay.options |= example("inbound-smtp.md", "smtp-probe-senders", ports)

    @property
    def ports(self) -> str:
        """Both ports, as a value for ``smtp-port``."""
        return f"{self.relay.port},{self.other_port}"


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[InboundServer]:
    """An SMTP server with the settings from the guide's example."""
    async with DnsServer(dict(ZONES)) as dns:
        server = InboundServer(tmp_path, dns)
        await asyncio.to_thread(server.relay.start)
        try:
            await asyncio.to_thread(server.relay.wait_ready)
            yield server
        finally:
            await asyncio.to_thread(server.relay.cleanup)


def dialog(port: int, *lines: str) -> list[str]:
    """Send *lines*, and return the code and enhanced status of each reply."""
    with RawSmtpClient(port) as wire:
        wire.say("EHLO client.test")
        return [" ".join(wire.say(line).split(" ")[:2]) for line in lines]


async def test_sender_and_recipient_domains_are_checked_in_dns_only_on_configured_port(server: InboundServer) -> None:
    """Nonexistent and null MX domains are rejected, and a DNS timeout defers the command."""
    expected_replies = {
        "good.test": "250 2.1.0", "address.test": "250 2.1.0", "nowhere.test": "550 5.1.8", "null.test": "550 5.1.8",
        "silent.test": "451 4.4.3", "[192.0.2.1]": "250 2.1.0",
    }  # fmt: skip
    for domain, reply in expected_replies.items():
        for port, expected in ((server.relay.port, reply), (server.other_port, "250 2.1.0")):
            [replies] = await asyncio.to_thread(dialog, port, f"MAIL FROM:<ada@{domain}>")
            assert replies == expected, domain
    replies = await asyncio.to_thread(
        dialog, server.relay.port, "MAIL FROM:<>", "RCPT TO:<grace@good.test>", "RCPT TO:<grace@nowhere.test>",
        "RCPT TO:<grace@null.test>", "RCPT TO:<grace@silent.test>", "RCPT TO:<postmaster>",
    )  # fmt: skip
    assert replies == ["250 2.1.0", "250 2.1.5", "550 5.1.2", "550 5.1.2", "451 4.4.3", "250 2.1.5"]


async def test_address_verification_probe_gets_rcpt_reply_but_cannot_send_data(server: InboundServer) -> None:
    """The same session can then send mail from another sender."""
    replies = await asyncio.to_thread(
        dialog, server.other_port, "MAIL FROM:<Double-Bounce@relay.example.com>", "RCPT TO:<grace@example.com>", "DATA",
        "RSET", "MAIL FROM:<ada@example.com>", "RCPT TO:<grace@example.com>", "DATA",
    )  # fmt: skip
    assert replies[1:3] == ["250 2.1.5", "554 5.7.1"]
    assert replies[-1].startswith("354")


def submit(port: int, *recipients: str) -> None:
    """Send a message and expect 250."""
    with RawSmtpClient(port) as wire:
        wire.say("EHLO client.test")
        wire.say("MAIL FROM:<ada@good.test>")
        for recipient in recipients:
            assert wire.say(f"RCPT TO:<{recipient}>").startswith("250")
        assert wire.data(CONTENT).startswith("250")


async def test_smtp_port_can_tag_mail_and_add_archive_recipient_with_notify_never(server: InboundServer) -> None:
    await asyncio.to_thread(submit, server.other_port, "grace@example.com", "bob@example.net")
    found = {message["recipient"]: message for message in await asyncio.to_thread(received, server.address, 3)}
    assert set(found) == {"grace@example.com", "bob@example.net", "journal@archive.example.com"}
    assert {tuple(message["tags"]) for message in found.values()} == {("newsletter", "customer-9")}
    assert found["journal@archive.example.com"]["dsn"] == {"notify": "NEVER"}
    assert len({message["message-id"] for message in found.values()}) == 3


async def test_journal_queue_receives_copy_of_every_inbox_message(server: InboundServer) -> None:
    """This queue is for archiving, like ``always_bcc``; it is unrelated to the delivery journal."""
    await asyncio.to_thread(submit, server.relay.port, "grace@good.test", "bob@address.test")
    inbox = await asyncio.to_thread(received, server.address, 2)
    journal = await asyncio.to_thread(received, server.address, 2, "journal")
    assert sorted(journal, key=lambda message: str(message["recipient"])) == sorted(
        inbox, key=lambda message: str(message["recipient"])
    )


async def test_address_without_domain_is_accepted_only_when_domain_check_is_any(tmp_path: Path) -> None:
    relay = Relay(tmp_path, f"embedded://{tmp_path / 'queue'}", command="receive", smtp_threads=1)
    port = free_port()
    relay.options |= {"smtp-port": f"{relay.port},{port}"}
    relay.options |= {f"smtp-{role}-domain@{port}": "any" for role in ("sender", "recipient")}
    await asyncio.to_thread(relay.start)
    try:
        await asyncio.to_thread(relay.wait_ready)
        bare = ("MAIL FROM:<ada>", "RCPT TO:<grace>")
        assert await asyncio.to_thread(dialog, port, *bare) == ["250 2.1.0", "250 2.1.5"]
        assert await asyncio.to_thread(dialog, relay.port, "MAIL FROM:<ada>", "MAIL FROM:<>", "RCPT TO:<grace>") == [
            "501 5.1.7", "250 2.1.0", "501 5.1.3",
        ]  # fmt: skip
    finally:
        await asyncio.to_thread(relay.cleanup)
