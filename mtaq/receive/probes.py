"""Address verification probes (``smtp-probe-senders``).

A probe gets real RCPT replies but is always rejected at DATA.
"""

from __future__ import annotations

from mtaq.config import ReceiveOptions
from mtaq.model.address import Address


def is_probe(address: Address | None, options: ReceiveOptions) -> bool:
    """Return whether *address* is a probe sender, ignoring case. The null sender never is."""
    return address is not None and any(
        _casefold_address(address) == _casefold_address(probe) for probe in options.smtp_probe_senders
    )


def _casefold_address(address: Address) -> tuple[str, str]:
    return address.local_part.casefold(), address.domain
