"""mtaq with SPF, DKIM, DMARC and ARC checks, and a test message with two RSA signatures that passes them.

The DNS server is local, and mtaq caches its answers after the first message.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric import rsa

from tests.benchmarks.peers import PeerFailed
from tests.benchmarks.relay import MtaqIntake
from tests.support.dkim_signer import record, rsa_key, signed
from tests.support.rabbitmq import RabbitNode

#: The load generator's sender domain.
DOMAIN = "load.test"

_EXPECTED = {"spf": "pass", "dkim": "pass", "dmarc": "pass", "arc": "none"}
_SIGNED_HEADERS = "from:to:subject:date:message-id:mime-version:content-type"


def zones() -> dict[str, Any]:
    """Return the sender's SPF, DMARC and DKIM records."""
    return {
        DOMAIN: {"TXT": ["v=spf1 ip4:127.0.0.1 -all"]},
        f"_dmarc.{DOMAIN}": {"TXT": ["v=DMARC1; p=reject"]},
        **{f"{selector}._domainkey.{DOMAIN}": {"TXT": [_split_txt(record(_key()))]} for selector in ("s1", "s2")},
    }


def _key() -> rsa.RSAPrivateKey:
    return rsa_key(2048)


def _split_txt(text: str) -> list[str]:
    return [text[start : start + 255] for start in range(0, len(text), 255)]


def write_signed_message(directory: Path, size_bytes: int) -> Path:
    """Write a message with a body of *size_bytes*, two signatures, and the LF line endings that smtp-source needs."""
    header = (
        f"From: Sender <sender@{DOMAIN}>\r\nTo: <recipient@destination.test>\r\nSubject: performance test\r\n"
        f"Date: Fri, 01 May 2026 05:59:58 +0000\r\nMessage-ID: <1@{DOMAIN}>\r\nMIME-Version: 1.0\r\n"
        "Content-Type: text/plain; charset=us-ascii\r\n\r\n"
    )
    line = "La de da de da, and so on until the line is as long as lines of mail are.\r\n"
    content = (header + line * (size_bytes // len(line))).encode()
    for selector in ("s1", "s2"):
        content = signed(content, _key(), {"d": DOMAIN, "s": selector, "h": _SIGNED_HEADERS})
    path = directory / f"signed-{size_bytes}"
    path.write_bytes(content.replace(b"\r\n", b"\n"))
    return path


class MtaqChecks(MtaqIntake):
    """Inbound SMTP with message checks."""

    name = "mtaq-checks"

    def __init__(self, directory: Path, node: RabbitNode, *, nameserver: str) -> None:
        super().__init__(directory, node, smtp_threads=1, smtp_check=",".join(_EXPECTED), dns_nameserver=nameserver)

    def collect(self) -> int:
        """Purge the inbox, and return the number of messages removed.

        Raises:
            PeerFailed: The last message had unexpected check results.
        """
        last = self.events("message.accepted")[-1]
        results = {check: last.get(check) for check in _EXPECTED}
        if results != _EXPECTED:
            raise PeerFailed(f"{self.name} reported unexpected check results: {results}")
        return super().collect()
