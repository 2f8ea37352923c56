# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Build the ``extracted`` property from a message's headers.

Malformed or hostile headers give best-effort values rather than errors. Do not base security decisions on the result.
"""

from __future__ import annotations

from typing import Any, Final

from mtaq.mime.addresses import ADDRESS_LIMIT, addresses_in
from mtaq.mime.describe import DESCRIBED_NAMES, parse_full
from mtaq.mime.headers import texts_by_name
from mtaq.mime.words import decode_words
from mtaq.model.address import address_parts

EXTRACTED_NAMES: Final = frozenset(
    ("from", "to", "cc", "subject", "date", "message-id", "headers", "envelope", "recipient", *DESCRIBED_NAMES)
)
"""The keys that mtaq sets in ``extracted``; any others come from user code."""

_SHOWN: Final = frozenset(("from", "to", "cc", "subject", "date", "message-id"))


def extracted(content: bytes, envelope: str, recipient: str, *, full: bool = False) -> dict[str, Any]:
    """Return the ``extracted`` property for one recipient; see ``extracted_shared``.

    Args:
        envelope: The envelope sender, empty for the null sender.
        recipient: The envelope recipient.
        full: Whether to parse the body too.
    """
    return extracted_shared(content, envelope, full=full) | {"recipient": address_parts(recipient)}


def extracted_shared(content: bytes, envelope: str, *, full: bool = False) -> dict[str, Any]:
    """Return the part of ``extracted`` that all recipients share.

    ``from``, ``subject``, ``date`` and ``message-id`` come from the first such header, if any. ``from``, ``to`` and
    ``cc`` are bare addresses, and ``subject`` is decoded (RFC 2047). ``headers`` maps lowercase names to unfolded,
    undecoded values, with a list for repeated headers. *full* adds the result of ``describe.parse_full``, which should
    run in a thread for large messages.
    """
    headers = texts_by_name(content)
    found: dict[str, Any] = {"to": [], "cc": []}
    for name, value in headers.items():
        if name not in _SHOWN:
            continue
        texts = value if isinstance(value, list) else [value]
        if name in ("to", "cc"):
            for text in texts:
                found[name] += addresses_in(text)
            del found[name][ADDRESS_LIMIT:]
        elif name != "from":
            found[name] = decode_words(texts[0]) if "=?" in texts[0] and name == "subject" else texts[0]
        elif senders := addresses_in(texts[0]):
            found["from"] = senders[0]
    found["headers"] = headers
    found["envelope"] = address_parts(envelope)
    if full:
        found |= parse_full(content)
    return found
