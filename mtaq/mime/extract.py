# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""What the JSON tells about a message's header section: the ``extracted`` property.

Reads with regular expressions and never fails: hostile or broken fields give odd values, not errors. It is a view for
people and scripts; nothing that decides about trust may rest on it.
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
"""What ``extracted`` is made of; whatever else stands in it was put there by an operator's code."""

_SHOWN: Final = frozenset(("from", "to", "cc", "subject", "date", "message-id"))


def extracted(content: bytes, envelope: str, recipient: str, *, full: bool = False) -> dict[str, Any]:
    """
    Return the ``extracted`` property of *content*: what ``extracted_shared`` says, and the recipient's parts.

    Args:
        envelope: Reverse-path, empty for the null one.
        recipient: Forward-path.
        full: Describe the body as well.
    """
    return extracted_shared(content, envelope, full=full) | {"recipient": address_parts(recipient)}


def extracted_shared(content: bytes, envelope: str, *, full: bool = False) -> dict[str, Any]:
    """
    Return ``extracted`` as all recipients of a transaction share it: without ``recipient``.

    ``from``, ``subject``, ``date`` and ``message-id`` are there when the field is, each from the first such field;
    ``from``, ``to`` and ``cc`` are addresses without display names; ``subject`` is decoded (RFC 2047). ``headers``
    holds every field by its name in lower case, unfolded and not decoded; a name that occurs again has a list.
    With *full*, what ``describe.parse_full`` says of the body; for large content that is a matter for a thread.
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
