"""The example relay of docs/guide/inbound-smtp.md, with one MX port and two submission ports."""

from __future__ import annotations

import os
import ssl
import subprocess
import sys
from collections.abc import Generator
from pathlib import Path
from typing import Any

import trustme

from mtaq.client.sync import connect
from tests.support.instance import ROOT, Relay, free_port
from tests.support.received import example
from tests.support.waiting import MAX_WAIT_S

USER, PASSWORD = "ada@example.org", "Zeph1r, 2 wells"
PASSWORD_HASH = "$5$tests$LQsrSVpcOgkar1R0S9Lh3z/K6rkelQoaz9LMx5MsLk/"  # openssl passwd -5

#: The host names in the example. Each has its own certificate.
EXCHANGER, SUBMISSION = "mx.example.com", "mail.example.com"


class InboundRelay(Relay):
    """``mtaq receive`` with the guide's configuration, on free local ports.

    Attributes:
        mx: The MX port.
        submission: The submission port with STARTTLS.
        secure: The submission port with implicit TLS.
        authority: The PEM file of the CA that signed all certificates.
        trust: A client context that trusts this CA.
        address: The broker address.
    """

    def __init__(self, directory: Path, address: str = "", **options: object) -> None:
        self.address = address or f"embedded://{directory / 'queue'}"
        super().__init__(directory, self.address, command="receive", smtp_threads=1)
        self.mx, self.submission, self.secure = self.port, free_port(), free_port()
        authority = trustme.CA()
        self.authority, self.trust = directory / "authority.pem", ssl.create_default_context()
        authority.cert_pem.write_to_path(str(self.authority))
        authority.configure_trust(self.trust)
        for name in (EXCHANGER, SUBMISSION):
            issued = authority.issue_cert(name, "127.0.0.1", "127.0.0.4")
            issued.cert_chain_pems[0].write_to_path(str(directory / f"{name}.pem"))
            issued.private_key_pem.write_to_path(str(directory / f"{name}.key"))
        (directory / "users").write_text(f"{USER}:{PASSWORD_HASH}\n")
        del self.options["smtp-hostname"]
        self.options |= example("inbound-smtp.md", "smtp-relay@25", self._substitutions())
        self.options |= {key.replace("_", "-"): value for key, value in options.items()}

    def _substitutions(self) -> dict[str, object]:
        """Map the example's ports and paths to those of this test."""
        return {
            "smtp-port: 25,587": f"smtp-port: {self.mx},{self.submission}",
            "smtp-secure-port: 465": f"smtp-secure-port: {self.secure}",
            "@25": f"@{self.mx}",
            "@587": f"@{self.submission}",
            "@465": f"@{self.secure}",
            "/etc/mtaq": self.directory,
        }

    def local(self, *arguments: str) -> None:
        """Run ``mtaq local`` with this relay's configuration."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith("MTAQ_")}
        subprocess.run(
            [sys.executable, "-m", "mtaq", "local", *arguments, "--config", str(self.configuration)],
            check=True, capture_output=True, cwd=ROOT, env=environment, timeout=MAX_WAIT_S,
        )  # fmt: skip


def messages(address: str, queue: str) -> Generator[dict[str, Any], None, None]:
    """Consume *queue* and yield each message's JSON, blocking until the next one arrives."""
    with connect(address) as queues:
        for message in queues.consume(queue):
            message.ack()
            yield dict(message)
