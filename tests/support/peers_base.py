"""The base class for third-party MTAs that receive mail in tests and store it unmodified.

Each is private to a test, with its own directory and loopback port, and leaves nothing behind.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from pathlib import Path

import trustme

from tests.support.instance import wait_until

#: Every peer accepts mail for this domain, except for the two local parts below.
DOMAIN = "example.com"
NOBODY, LATER = "nobody", "later"
#: The message size limit.
MAX_BYTES = 6_000_000


class Peer(ABC):
    """A receiving MTA.

    Attributes:
        port: The SMTP port on 127.0.0.1.
        line_end: The line ending in stored messages.
    """

    name: str
    port: int
    line_end: bytes = b"\r\n"

    @abstractmethod
    def start(self) -> None:
        """Start the server and wait until it listens."""

    @abstractmethod
    def stop(self) -> None:
        """Stop the server and all its processes."""

    @abstractmethod
    def kept(self) -> list[bytes]:
        """Return all stored messages, including the header fields that the server prepended."""

    def wait_kept(self, mark: bytes) -> tuple[bytes, bytes]:
        """Wait for the message that starts with *mark*, and return the prepended fields and the original content."""

        def find() -> tuple[bytes, bytes] | None:
            for message in self.kept():
                prepended, marker, rest = message.partition(mark)
                if marker:
                    return prepended, marker + rest
            return None

        parts: tuple[bytes, bytes] = wait_until(find, f"{self.name} to store {mark!r}", 30)
        return parts


def certificate(directory: Path, name: str) -> tuple[Path, Path]:
    """Write a key and an untrusted certificate for *name*, and return their paths."""
    issued = trustme.CA().issue_cert(name)
    key, chain = directory / "key.pem", directory / "chain.pem"
    issued.private_key_pem.write_to_path(str(key))
    for part in issued.cert_chain_pems:
        part.write_to_path(str(chain), append=True)
    key.chmod(0o640)
    return key, chain
