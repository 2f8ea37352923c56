"""Parsers for email addresses, tags and cipher strings.

An address must be an unquoted local part (Dot-string), ``@`` and a domain name; the full RFC 5321 syntax is in
``mtaq.protocols.smtp.grammar``. Invalid input raises ``ValueError``.
"""

from __future__ import annotations

import re
import ssl
from dataclasses import dataclass

import idna

from mtaq.config.values import queue_name, split_list
from mtaq.model.address import Address

_ATOM_PATTERN = r"[A-Za-z0-9!#$%&'*+/=?^_`{|}~-]+"
_LABEL = r"(?![^.]{64})[A-Za-z0-9]+(?:-+[A-Za-z0-9]+)*"
_MAILBOX = re.compile(rf"({_ATOM_PATTERN}(?:\.{_ATOM_PATTERN})*)@({_LABEL}(?:\.{_LABEL})*)")
_MAX_TAG_LENGTH = 255


@dataclass(frozen=True, slots=True, kw_only=True)
class Archive:
    """The destination for archive copies of accepted mail. Exactly one attribute is set.

    Attributes:
        queue: A queue that receives each recipient's JSON.
        address: An address that is added as an extra recipient.
    """

    queue: str | None = None
    address: Address | None = None


def parse_address(text: str) -> Address:
    """Parse ``local-part@domain``, with optional angle brackets, normalized as by ``mtaq.protocols.smtp.grammar``."""
    unbracketed_text = text[1:-1] if text.startswith("<") and text.endswith(">") else text
    match = _MAILBOX.fullmatch(unbracketed_text)
    if match is None or len(match[1]) > 64 or len(match[2]) > 253:
        raise ValueError(f"{text!r} is not an email address; expected one like journal@example.com")
    return Address(match[1], _to_u_labels(match[2].lower()))


def _to_u_labels(domain: str) -> str:
    try:
        return idna.decode(domain) if "xn--" in domain else domain
    except ValueError:  # includes idna.IDNAError
        return domain


def parse_envelope_senders(text: str) -> tuple[Address, ...]:
    """Parse ``;``-separated envelope senders. The null sender is rejected because bounces use it."""
    senders = []
    for item in split_list(text, ";"):
        if item == "<>":
            raise ValueError("'<>' would match every bounce, not just probes; expected email addresses")
        senders.append(parse_address(item))
    return tuple(dict.fromkeys(senders))


def parse_tag_list(text: str) -> tuple[str, ...]:
    """Parse comma-separated tags of up to 255 printable characters, dropping duplicates."""
    tags = tuple(dict.fromkeys(split_list(text, ",")))
    for item in tags:
        if not item.isprintable() or len(item) > _MAX_TAG_LENGTH:
            raise ValueError(
                f"{item[:40]!r} is not a valid tag; expected printable text of 1 to {_MAX_TAG_LENGTH} characters"
            )
    return tags


def parse_archive(text: str) -> Archive:
    """Parse an archive destination: an address if it contains ``@``, otherwise a queue name."""
    return Archive(address=parse_address(text)) if "@" in text else Archive(queue=queue_name(text))


def validate_cipher_string(text: str) -> str:
    """Validate an OpenSSL cipher string for TLS 1.2. It does not affect TLS 1.3."""
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).set_ciphers(text)
    except (ssl.SSLError, ValueError):  # ValueError: embedded NUL
        raise ValueError(
            f"{text[:80]!r} selects no TLS 1.2 cipher; expected an OpenSSL cipher string like ECDHE+AESGCM"
        ) from None
    return text
