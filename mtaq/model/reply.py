# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""An SMTP reply (RFC 5321 §4.2) with its enhanced status code (RFC 3463, RFC 2034)."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(slots=True, unsafe_hash=True)
class Reply:
    """An SMTP reply. Instances are shared between sessions and must not be modified.

    Attributes:
        code: The reply code, 200-599.
        status: The enhanced status code, such as ``2.1.0``; ``None`` if the peer sent none or RFC 2034 §4 omits it
            (greeting, EHLO, 354).
        lines: One or more lines of text, without codes or line endings.
    """

    code: int
    status: str | None
    lines: tuple[str, ...]
    _wire: bytes = field(default=b"", repr=False, compare=False)

    @property
    def text(self) -> str:
        """All lines joined with spaces."""
        return " ".join(self.lines)

    @property
    def is_positive(self) -> bool:
        """Whether the code is 2xx or 3xx."""
        return self.code < 400

    @property
    def is_transient(self) -> bool:
        """Whether this is a transient failure (4xx)."""
        return 400 <= self.code < 500

    @property
    def is_permanent(self) -> bool:
        """Whether this is a permanent failure (5xx)."""
        return self.code >= 500

    @property
    def wire(self) -> bytes:
        """The encoded reply, with the enhanced status code on every line (RFC 2034 §3)."""
        if not self._wire:
            status = "" if self.status is None else f"{self.status} "
            text = ""
            for line in self.lines[:-1]:
                text += f"{self.code}-{status}{line}\r\n"
            self._wire = f"{text}{self.code} {status}{self.lines[-1]}\r\n".encode("utf-8", "replace")
        return self._wire

    def __str__(self) -> str:
        return " ".join(part for part in (str(self.code), self.status, self.text) if part)


def reply(code: int, status: str | None, *lines: str) -> Reply:
    """Build a ``Reply`` from its parts: ``reply(250, "2.1.0", "sender ok")``."""
    return Reply(code, status, lines)
