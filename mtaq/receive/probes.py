"""Address verification probes (``smtp-probe-senders``).

A probe gets real RCPT replies but is always rejected at DATA.
"""

from __future__ import annotations

from mtaq.config import ReceiveOptions
from mtaq.model.address import Address


def is_probe(path: Address | None, options: ReceiveOptions) -> bool:
    """Return whether *address* is a probe sender, ignoring case. The null sender never is."""
    return path is not None and any(_folded(path) == _folded(probe) for probe in options.smtp_probe_senders)


def _folded(path: Address) -> tuple[str, str]:
    return path.local_part.casefold(), path.domain
