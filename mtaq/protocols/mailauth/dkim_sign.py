"""Create DKIM-Signature headers (RFC 6376 §5, RFC 8463, RFC 8616 §5).

This module does no I/O; ``mtaq.deliver`` selects the keys. A message must not be modified after signing. Headers that
relays change or remove are not signed (RFC 6376 §5.4.1); signing a header covers all its occurrences. ``From`` is
oversigned, so that nobody can add a second one for mail clients to display (RFC 6376 §8.15). Domains are written as
A-labels, which every verifier understands.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from mtaq.protocols.mailauth.dkim_canonical import CRLF, Canonicalization, RawField
from mtaq.protocols.mailauth.dkim_message import SignedMessage
from mtaq.protocols.mailauth.dkim_sign_key import SigningKey
from mtaq.protocols.mailauth.dkim_tags import TagError, normalize_domain

#: Signed if present (RFC 6376 §5.4.1; RFC 8058 §4 for List-Unsubscribe-Post).
SIGNED_HEADERS = (
    b"from", b"sender", b"reply-to", b"subject", b"date", b"message-id", b"to", b"cc",
    b"mime-version", b"content-type", b"content-transfer-encoding", b"content-id", b"content-description",
    b"resent-date", b"resent-from", b"resent-sender", b"resent-to", b"resent-cc", b"resent-message-id",
    b"in-reply-to", b"references",
    b"list-id", b"list-help", b"list-unsubscribe", b"list-unsubscribe-post", b"list-subscribe", b"list-post",
    b"list-owner", b"list-archive", b"x-mtaq-feedback",
)  # fmt: skip
#: Oversigned by default: listed once more than they occur.
OVERSIGNED_HEADERS = frozenset({b"from"})
RELAXED = Canonicalization(relaxed_header=True, relaxed_body=True)

#: Occurrences signed per header name, counted from the bottom. Legitimate mail has one.
MAX_FIELDS = 20
#: RFC 5322 §2.1.1.
_MAX_LINE_LENGTH = 78
#: Base64 characters per line.
_BASE64_LINE_LENGTH = 72

Tags = Sequence[tuple[str, str]]


class CannotSign(Exception):
    """The message cannot be given a valid signature. The error text is safe to show to anyone."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Signer:
    """The identity, key and options to sign with.

    Attributes:
        domain: ``d=``, as lowercase A-labels.
        selector: ``s=``, as lowercase A-labels.
        extra_headers: Lowercase header names to sign in addition to ``SIGNED_HEADERS``.
        excluded_headers: Lowercase header names never to sign, because a later server changes them.
        oversigned: Lowercase header names to oversign; ``None`` for all signed headers.
        expires_at: ``x=``; ``None`` to use *lifetime*.
        lifetime: The time from signing to ``x=``; ``None`` for no expiry.
    """

    domain: str
    selector: str
    key: SigningKey
    canonicalization: Canonicalization = RELAXED
    extra_headers: tuple[bytes, ...] = ()
    excluded_headers: tuple[bytes, ...] = ()
    oversigned: Collection[bytes] | None = OVERSIGNED_HEADERS
    expires_at: datetime | None = None
    lifetime: timedelta | None = None


def normalize_signing_name(text: str, label: str, min_labels: int) -> str:
    """Normalize a domain or selector to lowercase A-labels (RFC 8616 §5).

    Raises:
        CannotSign: The name is invalid; *label* identifies it in the error message.
    """
    try:
        return normalize_domain(text, label, min_labels)
    except TagError as error:
        raise CannotSign(str(error)) from None


def build_signatures(message: SignedMessage, signers: Sequence[Signer], *, now: datetime) -> list[bytes]:
    """Return one folded DKIM-Signature header per signer, each with its final CRLF, to prepend to the message.

    The signatures do not cover each other, and they share the body hashes.

    Raises:
        CannotSign: The message cannot be signed, or a signature would already have expired.
    """
    check_signable(message)
    message.hash_bodies((signer.canonicalization.relaxed_body, None) for signer in signers)
    return [_build_signature(message, signer, now) for signer in signers]


def check_signable(message: SignedMessage) -> None:
    """Check that *message* can carry a valid signature.

    Raises:
        CannotSign: The headers are ambiguous, or ``From`` is missing or occurs too often.
    """
    if message.problem is not None:
        raise CannotSign(message.problem)
    if not 1 <= message.count(b"from") <= MAX_FIELDS:  # RFC 6376 §5.4: every From header must be signed
        raise CannotSign("no From header" if not message.count(b"from") else "too many From headers")


def _build_signature(message: SignedMessage, signer: Signer, now: datetime) -> bytes:
    names = select_signed_names(message, SIGNED_HEADERS, signer)
    relaxed_header, relaxed_body = signer.canonicalization
    body_hash = message.body_hash(relaxed=relaxed_body, length=None)
    assert body_hash is not None, "the body can only be too short with l="
    tags = [
        ("v", "1"),
        ("a", signer.key.algorithm),
        ("c", str(signer.canonicalization)),
        ("d", signer.domain),
        ("s", signer.selector),
        *iter_timestamp_tags(signer, now),
        ("i", f"@{signer.domain}"),
        ("h", b":".join(names).decode("ascii")),
        ("bh", base64.b64encode(body_hash).decode("ascii")),
        ("b", ""),
    ]
    return build_signed_header(
        "DKIM-Signature",
        tags,
        lambda unsigned_header: signer.key.sign(message.hash_headers(unsigned_header, names, relaxed=relaxed_header)),
    )


def select_signed_names(message: SignedMessage, default_names: Iterable[bytes], signer: Signer) -> tuple[bytes, ...]:
    """Return the header names for the ``h=`` tag: *default_names* with the signer's additions and exclusions.

    Each name is listed once per occurrence in *message*, and once more if the signer oversigns it.
    """
    selected_names: list[bytes] = []
    oversigned = signer.oversigned
    for name in dict.fromkeys((*default_names, *signer.extra_headers)):
        if name in signer.excluded_headers:
            continue
        count = min(message.count(name), MAX_FIELDS)
        is_oversigned = name in oversigned if oversigned is not None else count > 0
        selected_names += [name] * (count + is_oversigned)
    return tuple(selected_names)


def iter_timestamp_tags(signer: Signer, now: datetime) -> Iterator[tuple[str, str]]:
    """Yield the ``t=`` tag, and ``x=`` if *signer* has an expiry.

    Raises:
        CannotSign: The signature would already have expired.
    """
    expires_at = signer.expires_at
    if expires_at is None and signer.lifetime is not None:
        expires_at = now + signer.lifetime
    yield "t", str(int(now.timestamp()))
    if expires_at is None:
        return
    if int(expires_at.timestamp()) <= int(now.timestamp()):
        raise CannotSign("the signature's expiry time is in the past")
    yield "x", str(int(expires_at.timestamp()))


def build_signed_header(name: str, tags: Tags, sign: Callable[[RawField], bytes], *, folded: bool = True) -> bytes:
    """Return a signed, folded header with its final CRLF. *tags* must include an empty ``b``.

    Args:
        sign: Returns the signature for the header with ``b=`` empty (RFC 6376 §3.7).
        folded: Whether to fold the signature value too.
    """
    position = next(position for position, (tag, _) in enumerate(tags) if tag == "b")
    head = _fold_tags(f"{name}:", tags[:position]) + "\r\n\tb="
    tail = ";" + _fold_tags("\r\n\t", tags[position + 1 :]).removesuffix(";") if tags[position + 1 :] else ""
    value = base64.b64encode(sign(RawField(name.lower().encode(), (head + tail).encode("ascii")))).decode("ascii")
    line_length = _BASE64_LINE_LENGTH if folded else len(value)
    chunks = [value[start : start + line_length] for start in range(0, len(value), line_length)]
    return (head + "\r\n\t".join(chunks) + tail).encode("ascii") + CRLF


def _fold_tags(prefix: str, tags: Tags) -> str:
    """Format a signature header that begins with the text *prefix*, ending each tag with a semicolon.

    Lines are folded between tags, and between the header names in ``h=``.
    """
    lines = [prefix]
    for tag, value in tags:
        first_piece, *other_pieces = value.split(":") if tag == "h" else [value]
        _append_word(
            lines, f"{tag}={first_piece}" + (":" if other_pieces else ";"), "" if lines[-1].endswith("\t") else " "
        )
        for position, piece in enumerate(other_pieces, 1):
            _append_word(lines, piece + (":" if position < len(other_pieces) else ";"), "")
    return "\r\n\t".join(lines)


def _append_word(lines: list[str], word: str, separator: str) -> None:
    if len(lines[-1]) + len(separator) + len(word) > _MAX_LINE_LENGTH:
        lines.append(word)
    else:
        lines[-1] += separator + word
