# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Build the ``extracted`` property from a message's headers.

Malformed or hostile headers give best-effort values rather than errors. Do not base security decisions on the result.
"""

from __future__ import annotations

from typing import Any, Final

from mtaq.model.address import address_parts
from mtaq.protocols.mime.addresses import MAX_ADDRESSES, extract_addresses
from mtaq.protocols.mime.describe import BODY_PROPERTIES, parse_full
from mtaq.protocols.mime.headers import headers_to_dict
from mtaq.protocols.mime.words import decode_words

EXTRACTED_NAMES: Final = frozenset(
    ("from", "to", "cc", "subject", "date", "message-id", "headers", "envelope", "recipient", *BODY_PROPERTIES)
)
"""The keys that mtaq sets in ``extracted``; any others come from user code."""

_SUMMARY_HEADERS: Final = frozenset(("from", "to", "cc", "subject", "date", "message-id"))


def extracted(content: bytes, envelope: str, recipient: str, *, full: bool = False) -> dict[str, Any]:
    """Return the ``extracted`` property for one recipient; see ``extract_shared_fields``.

    Args:
        envelope: The envelope sender, empty for the null sender.
        recipient: The envelope recipient.
        full: Whether to parse the body too.
    """
    return extract_shared_fields(content, envelope, full=full) | {"recipient": address_parts(recipient)}


def extract_shared_fields(content: bytes, envelope: str, *, full: bool = False) -> dict[str, Any]:
    """Return the fields of the ``extracted`` property that are the same for all recipients.

    ``from``, ``subject``, ``date`` and ``message-id`` come from the first such header, if any. ``from``, ``to`` and
    ``cc`` are bare addresses, and ``subject`` is decoded (RFC 2047). ``headers`` maps lowercase names to unfolded,
    undecoded values, with a list for repeated headers. *full* adds the result of ``describe.parse_full``, which should
    run in a thread for large messages.
    """
    headers = headers_to_dict(content)
    result: dict[str, Any] = {"to": [], "cc": []}
    for name, value in headers.items():
        if name not in _SUMMARY_HEADERS:
            continue
        texts = value if isinstance(value, list) else [value]
        if name in ("to", "cc"):
            for text in texts:
                result[name] += extract_addresses(text)
            del result[name][MAX_ADDRESSES:]
        elif name != "from":
            result[name] = decode_words(texts[0]) if "=?" in texts[0] and name == "subject" else texts[0]
        elif senders := extract_addresses(texts[0]):
            result["from"] = senders[0]
    result["headers"] = headers
    result["envelope"] = address_parts(envelope)
    if full:
        result |= parse_full(content)
    return result
