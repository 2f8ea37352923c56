# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""A parsed envelope address (RFC 5321 §4.1.2). Validation is in ``mtaq.protocols.smtp.grammar``."""

from __future__ import annotations

from typing import NamedTuple


class Address(NamedTuple):
    """A mailbox. The null sender ``<>`` is represented by ``None`` instead (RFC 5321 §4.5.5).

    Attributes:
        local_part: As received, including any quotes.
        domain: Lowercase U-labels without a trailing dot, an address literal in brackets, or empty for the bare
            ``postmaster`` (RFC 5321 §4.1.1.3).
    """

    local_part: str
    domain: str

    def __str__(self) -> str:
        return f"{self.local_part}@{self.domain}" if self.domain else self.local_part

    @property
    def is_ascii(self) -> bool:
        """Whether the address can be sent unchanged without SMTPUTF8."""
        return self.local_part.isascii() and self.domain.isascii()


def format_address(address: Address | None) -> str:
    """Format an address for JSON and logs; the null sender is an empty string."""
    return "" if address is None else str(address)


def address_parts(address: str) -> dict[str, str]:
    """Split *address* into ``local`` and ``domain``; both are empty for the null sender."""
    local_part, _, domain = address.rpartition("@")
    return {"local": local_part, "domain": domain} if local_part else {"local": domain, "domain": ""}
