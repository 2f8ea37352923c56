"""An SMTP server with mail authentication checks, a test DNS server, and PROXY protocol to simulate any client IP."""

from __future__ import annotations

import contextlib
import ipaddress
import os
import subprocess
import sys
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

from tests.support.dns_server import DnsServer
from tests.support.dns_thread import running_dns
from tests.support.inbound_relay import messages
from tests.support.instance import ROOT, Relay
from tests.support.raw_smtp import RawSmtpClient
from tests.support.waiting import MAX_WAIT_S


class CheckingRelay(Relay):
    """``mtaq receive`` with every check that needs only DNS.

    Attributes:
        dns: The DNS server. Only failures are cached, for five seconds.
        address: The broker address.
    """

    def __init__(self, directory: Path, dns: DnsServer, *, address: str = "", **options: Any) -> None:
        self.dns = dns
        self.address = address or f"embedded://{directory / 'queue'}"
        defaults: dict[str, Any] = {
            "smtp_threads": 1,
            "smtp_range": "0.0.0.0/0;::/0",
            "smtp_proxy": "127.0.0.1",
            "smtp_extract": "false",
            "smtp_parse": "none",
            "smtp_check": "spf,dkim,dmarc,arc,iprev",
            "smtp_validate_address": "loose",
            "smtp_sender_domain": "any",
            "dns_nameserver": f"127.0.0.1:{dns.port}",
            "dns_min_ttl": 0,
            "dns_interval": 1,
            "dns_attempts": 2,
        }
        super().__init__(directory, self.address, command="receive", **(defaults | options))

    def run_command(self, *arguments: str) -> None:
        """Run an mtaq command with this relay's configuration."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith("MTAQ_")}
        subprocess.run(
            [sys.executable, "-m", "mtaq", *arguments, "--config", str(self.configuration)],
            check=True, capture_output=True, cwd=ROOT, env=environment, timeout=MAX_WAIT_S,
        )  # fmt: skip


@contextlib.contextmanager
def running_checks(
    directory: Path, *, address: str = "", local: str | None = None, **options: object
) -> Iterator[CheckingRelay]:
    """Run a ``CheckingRelay`` and its DNS server. *local* is added as a local address."""
    with running_dns({}, ttl_s=0, negative_ttl_s=0) as dns:
        relay = CheckingRelay(directory, dns, address=address, **options)
        try:
            relay.write_configuration()
            if local is not None:
                relay.run_command("local", "add", local)
            relay.start()
            relay.wait_ready()
            yield relay
        finally:
            relay.cleanup()


def inbox(relay: CheckingRelay, queue: str = "inbox") -> Generator[dict[str, Any], None, None]:
    """Yield the messages that *relay* publishes, blocking until each arrives."""
    return messages(relay.address, queue)


def proxy_header(client_ip: str) -> bytes:
    """Return a PROXY protocol v1 header for *client_ip*."""
    ip = ipaddress.ip_address(client_ip)
    server_ip = "192.0.2.25" if ip.version == 4 else "2001:db8::25"
    return f"PROXY TCP{ip.version} {ip} {server_ip} 40112 25\r\n".encode()


class Client(RawSmtpClient):
    """A client that appears to connect from *client_ip*, and has already sent EHLO."""

    def __init__(self, port: int, client_ip: str = "192.0.2.1", helo: str = "client.test") -> None:
        super().__init__(port, begin=proxy_header(client_ip))
        reply = self.say(f"EHLO {helo}")
        if not reply.startswith("250"):
            raise CommandRejected(reply)

    def send_message(self, content: bytes, mail_from: str = "", recipient: str = "grace@example.com") -> str:
        """Send arbitrary bytes as one message, and return the final reply."""
        for command in (f"MAIL FROM:<{mail_from}> BODY=BINARYMIME SMTPUTF8", f"RCPT TO:<{recipient}>"):
            reply = self.say(command)
            if not reply.startswith("250"):
                raise CommandRejected(reply)
        return self.bdat(content)


class CommandRejected(Exception):
    """The server rejected EHLO, MAIL or RCPT. The argument is its reply."""
