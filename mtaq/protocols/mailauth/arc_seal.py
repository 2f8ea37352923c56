"""ARC sealing: add a signed record of our authentication results to a message (RFC 8617 §5.1).

This module does no I/O. The caller supplies the chain validation status, determined before the message was modified,
either on receipt or by ``mtaq.protocols.mailauth.arc.check_arc``. Sealing must come last, after DKIM signing. Tags are
sorted alphabetically and signature values are not folded, so that other implementations can reproduce our seals.
Folding matters because a seal also signs the whitespace in earlier signatures.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterable
from datetime import datetime
from typing import Literal

from mtaq.model.message import StoredBody
from mtaq.protocols.mailauth.arc_chain import (
    MAX_INSTANCES,
    BrokenChain,
    find_highest_instance,
    has_arc_headers,
    is_chain_terminated,
    list_sealed_headers,
)
from mtaq.protocols.mailauth.dkim_canonical import CRLF, RawField, canonicalize_field, strip_signature_value
from mtaq.protocols.mailauth.dkim_message import SignedMessage
from mtaq.protocols.mailauth.dkim_sign import (
    SIGNED_HEADERS,
    Signer,
    build_signed_header,
    check_signable,
    iter_timestamp_tags,
    select_signed_names,
)

ChainVerdict = Literal["none", "pass", "fail"]
"""The validation status of the incoming chain (``cv=``)."""

_SIGNED_HEADERS = (*SIGNED_HEADERS, b"dkim-signature")


class NotSealed(Exception):
    """RFC 8617 forbids sealing this message, so it is sent unsealed. The message is user-facing."""


def build_arc_set(
    content: bytes,
    signer: Signer,
    *,
    verdict: ChainVerdict,
    results: bytes,
    now: datetime,
    names: Iterable[bytes] | None = None,
    stored_body: StoredBody | None = None,
) -> bytes:
    """Return the folded ARC set to prepend to *content*, including the final CRLF.

    Args:
        signer: The key and domain. Its canonicalization is ignored; ARC always uses relaxed.
        verdict: The validation status of the chain on arrival.
        results: The Authentication-Results value, starting with the authserv-id (see ``arc_seal_results``).
        names: The names of the headers to sign; ``None`` for the defaults plus the signer's extra headers.
        stored_body: The stored body that follows *content*; see ``SignedMessage``.

    Raises:
        CannotSign: The message cannot carry a valid signature.
        NotSealed: A seal would violate RFC 8617.
    """
    message = SignedMessage(content, stored_body)
    check_signable(message)
    instance = find_highest_instance(message) + 1
    if is_chain_terminated(message):
        raise NotSealed("an earlier hop sealed the chain as failed (cv=fail)")
    if instance > MAX_INSTANCES:
        raise NotSealed(f"the chain already has the maximum of {MAX_INSTANCES} ARC sets")
    verdict = _get_effective_verdict(verdict, message)
    results_header = b"ARC-Authentication-Results: i=%d; %b" % (instance, results.removesuffix(CRLF)) + CRLF
    covered_names = _list_signed_header_names(message, signer) if names is None else tuple(names)
    signature = _build_message_signature(message, signer, instance, covered_names, now)
    previous_headers = _list_previous_arc_headers(message, verdict)
    covered_fields = [*previous_headers, _to_raw_field(results_header), _to_raw_field(signature)]
    return _build_seal(covered_fields, signer, instance, verdict, now) + signature + results_header


def _get_effective_verdict(verdict: ChainVerdict, message: SignedMessage) -> ChainVerdict:
    """Return the ``cv=`` value: ``none`` without ARC headers, ``fail`` for a chain that was not validated."""
    if not has_arc_headers(message):
        return "none"
    return "fail" if verdict == "none" else verdict


def _list_previous_arc_headers(message: SignedMessage, verdict: ChainVerdict) -> list[RawField]:
    """Return the existing ARC headers that the new seal must cover.

    The result is empty if the chain failed validation (RFC 8617 §5.1.2).
    """
    if verdict != "pass":
        return []
    try:
        return list_sealed_headers(message)
    except BrokenChain as error:
        raise NotSealed(f"the chain was modified after it was verified: {error}") from error


def _list_signed_header_names(message: SignedMessage, signer: Signer) -> tuple[bytes, ...]:
    return select_signed_names(message, _SIGNED_HEADERS, signer)


def _build_message_signature(
    message: SignedMessage, signer: Signer, instance: int, names: tuple[bytes, ...], now: datetime
) -> bytes:
    message.hash_bodies([(True, None)])
    body_hash = message.body_hash(relaxed=True, length=None)
    assert body_hash is not None, "the body can only be too short with l="
    tags = [
        ("a", signer.key.algorithm),
        ("b", ""),
        ("bh", base64.b64encode(body_hash).decode("ascii")),
        ("c", "relaxed/relaxed"),
        ("d", signer.domain),
        ("h", b":".join(names).decode("ascii")),
        ("i", str(instance)),
        ("s", signer.selector),
        *iter_timestamp_tags(signer, now),
    ]
    return build_signed_header(
        "ARC-Message-Signature",
        tags,
        lambda unsigned_header: signer.key.sign(message.hash_headers(unsigned_header, names, relaxed=True)),
        folded=False,
    )


def _build_seal(
    covered_fields: list[RawField], signer: Signer, instance: int, verdict: ChainVerdict, now: datetime
) -> bytes:
    hasher = hashlib.sha256()
    for field in covered_fields:
        hasher.update(canonicalize_field(field, relaxed=True) + CRLF)
    tags = [
        ("a", signer.key.algorithm),
        ("b", ""),
        ("cv", verdict),
        ("d", signer.domain),
        ("i", str(instance)),
        ("s", signer.selector),
        ("t", str(int(now.timestamp()))),
    ]

    def sign(unsigned_header: RawField) -> bytes:
        hasher.update(canonicalize_field(strip_signature_value(unsigned_header), relaxed=True))
        return signer.key.sign(hasher.digest())

    return build_signed_header("ARC-Seal", tags, sign, folded=False)


def _to_raw_field(field: bytes) -> RawField:
    name, _, _ = field.partition(b":")
    return RawField(name.lower(), field.removesuffix(CRLF))
