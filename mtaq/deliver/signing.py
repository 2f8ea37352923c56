"""DKIM signing and ARC sealing, using the message's own keys and those configured for its From domain.

``SigningPlanner.plan`` validates the keys before connecting. Signing itself is the last step
(``Transaction.prepare_for_peer``), because the server's extensions decide whether the content must be re-encoded, and
signing a message that is then parked would be wasted work.

An invalid signing request fails the message with ``process``/``invalid``. An unusable configured key defers it, so that
it is never sent unsigned. If RFC 8617 forbids a seal or the From domain is unknown, that step is skipped and logged.
Keys never appear in errors, logs or ``repr``.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from mtaq.config.providers import SmarthostProvider, load_smarthost_providers
from mtaq.deliver.alignment import AlignmentChecker
from mtaq.deliver.attempt_result import AttemptResult, HostFailure
from mtaq.deliver.forwarding import choose_return_path
from mtaq.deliver.live_options import LiveOptions
from mtaq.deliver.names import DeliveryNames
from mtaq.deliver.signing_keys import SigningKeyCache
from mtaq.model.address import Address
from mtaq.model.dkim_property import DkimRequest
from mtaq.model.dns import DnsLookup
from mtaq.model.last_call import LastCall
from mtaq.model.message import OutboxMessage, StoredBody
from mtaq.model.records import replace
from mtaq.protocols.mailauth.arc import check_arc
from mtaq.protocols.mailauth.arc_chain import find_chain, find_highest_instance, has_arc_headers
from mtaq.protocols.mailauth.arc_seal import ChainVerdict, NotSealed, build_arc_set
from mtaq.protocols.mailauth.arc_seal_results import format_results_from_checks, merge_results_headers
from mtaq.protocols.mailauth.dkim_canonical import parse_canonicalization
from mtaq.protocols.mailauth.dkim_message import SignedMessage, is_large
from mtaq.protocols.mailauth.dkim_sign import (
    OVERSIGNED_HEADERS,
    CannotSign,
    Signer,
    build_signatures,
    normalize_signing_name,
)
from mtaq.protocols.mailauth.dkim_sign_key import UnusableKey
from mtaq.protocols.mailauth.from_field import find_author_domains
from mtaq.protocols.mailauth.lookup import run_dns_steps
from mtaq.protocols.mime.downconvert import ConversionError, downconvert, normalize_header_line_endings
from mtaq.protocols.mime.headers import header_end
from mtaq.protocols.smtp.client_commands import PeerExtensions, Transaction
from mtaq.protocols.smtp.data import normalize_line_endings
from mtaq.protocols.smtp.grammar import parse_domain
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.types.dkim import DkimKey, dkim_keys
from mtaq.telemetry.event_types import DELIVERY_UNSIGNED
from mtaq.telemetry.events import EventLog

#: Each signature takes about 0.3 ms; more than this many are computed in a thread.
MAX_INLINE_SIGNATURES = 3
#: Upper estimate of a signature's size, for byte rate limits.
SIGNATURE_BYTES = 1_500

_SIGNATURE_HEADER = re.compile(rb"^DKIM-Signature[ \t]*+:.*+(?:\n[ \t].*+)*+\n?", re.IGNORECASE | re.MULTILINE)
_is_ascii = LastCall(bytes.isascii)
_ARC_VERDICTS: dict[str, ChainVerdict] = {"none": "none", "pass": "pass", "fail": "fail"}


@dataclass(frozen=True, slots=True)
class _SealRequest:
    """An ARC set to be added: see ``arc_seal.seal``."""

    signer: Signer
    verdict: ChainVerdict
    results: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class _SigningPlan:
    """The conversion and signing to apply once the server's extensions are known.

    Equal plans transform content in the same way, so their messages can share a transaction.

    Attributes:
        signers: The first signer's header goes on top.
        log_unsigned: Logs why a signature or seal was skipped.
        convert_8bit: Whether to encode 8-bit content for servers without 8BITMIME.
    """

    signers: tuple[Signer, ...]
    seal_request: _SealRequest | None
    clock: Callable[[], datetime] = field(repr=False, compare=False)
    log_unsigned: Callable[[str], None] = field(repr=False, compare=False)
    convert_8bit: bool

    async def __call__(self, transaction: Transaction, peer: PeerExtensions) -> Transaction:
        """Return the transaction with its content signed, and re-encoded if the remote server requires it.

        Raises:
            HostFailure: The message cannot be signed.
            StoreError: The stored body cannot be read.
        """
        needs_conversion = self._needs_conversion(transaction, peer)
        if not (needs_conversion or self.signers or self.seal_request):
            return replace(transaction, prepare_for_peer=None, extra_bytes=0)
        try:
            if self._needs_thread(transaction):
                signed_content, skip_reason = await asyncio.to_thread(
                    self._convert_and_sign, transaction, peer, needs_conversion
                )
            else:
                signed_content, skip_reason = self._convert_and_sign(transaction, peer, needs_conversion)
        except CannotSign as error:
            raise _make_invalid_request_failure(f"dkim: {error}", "5.6.0") from error
        if skip_reason is not None:
            self.log_unsigned(skip_reason)
        return signed_content

    def _needs_conversion(self, transaction: Transaction, peer: PeerExtensions) -> bool:
        if transaction.stored is not None:
            return False  # the body needs no conversion or is too large for it; see ``mtaq.deliver.stored_body``
        if transaction.body == "binarymime":
            return not (peer.chunking and peer.binarymime)
        return self.convert_8bit and not peer.eightbitmime and not transaction.content.isascii()

    def _needs_thread(self, transaction: Transaction) -> bool:
        keys = [signer.key for signer in self._iter_signers()]
        is_slow = transaction.stored is not None or is_large(transaction.content)
        return is_slow or len(keys) > MAX_INLINE_SIGNATURES or not all(key.can_sign_inline for key in keys)

    def _iter_signers(self) -> Iterable[Signer]:
        return self.signers if self.seal_request is None else (*self.signers, self.seal_request.signer)

    def _convert_and_sign(
        self, transaction: Transaction, peer: PeerExtensions, needs_conversion: bool
    ) -> tuple[Transaction, str | None]:
        content, body, skip_reason = transaction.content, transaction.body, None
        if needs_conversion:
            try:
                content = downconvert(content, seven_bit=self.convert_8bit and not peer.eightbitmime)
                body = "7bit" if content.isascii() else "8bitmime"
            except ConversionError:
                pass  # the session rejects binary content; 8-bit content is sent as is, which usually works
        if self.signers or self.seal_request is not None:
            content, skip_reason = self._sign(
                normalize_header_line_endings(content) if body == "binarymime" else content, transaction.stored
            )
        return replace(transaction, content=content, body=body, prepare_for_peer=None, extra_bytes=0), skip_reason

    def _sign(self, content: bytes, stored_body: StoredBody | None) -> tuple[bytes, str | None]:
        now = self.clock()
        if self.signers:
            content = b"".join([*build_signatures(SignedMessage(content, stored_body), self.signers, now=now), content])
        if self.seal_request is None:
            return content, None
        request = self.seal_request
        try:
            arc_headers = build_arc_set(
                content,
                request.signer,
                verdict=request.verdict,
                results=request.results,
                now=now,
                stored_body=stored_body,
            )
        except NotSealed as error:
            return content, f"not sealed: {error}"
        return arc_headers + content, None


class SigningPlanner:
    """Determines which keys sign a message."""

    def __init__(
        self,
        options: LiveOptions,
        rules: LiveRules,
        names: DeliveryNames,
        *,
        new_dns_lookup: Callable[[], DnsLookup] | None,
        events: EventLog,
        clock: Callable[[], datetime],
    ) -> None:
        """Sign with per-message keys and the keys in *rules*.

        Args:
            new_dns_lookup: Creates a DNS lookup for one ARC validation or DMARC check. Without it, only chains
                validated on receipt are extended.
        """
        self._options = options
        self._rules = rules
        self._names = names
        self._new_dns_lookup = new_dns_lookup
        self._events = events
        self._clock = clock
        self._keys = SigningKeyCache()
        self._alignment = AlignmentChecker(new_dns_lookup)

    async def plan(self, message: OutboxMessage, transaction: Transaction, provider: str | None = None) -> Transaction:
        """Return *transaction* with a signing plan attached, or unchanged if it needs none.

        Args:
            message: The outbox message.
            transaction: Its transaction, with header edits applied.
            provider: The preset of the smarthost, which may restrict signing.

        Raises:
            HostFailure: A signing request is invalid, or a configured key is unusable.
        """
        stored_keys = self._find_stored_keys(message, transaction.content)
        preset = None if provider is None else load_smarthost_providers()[provider]
        if preset is not None and preset.allows_one_signature:
            will_sign = bool(stored_keys) or any("dkim" in request.protocols for request in message.dkim)
            transaction = _remove_signatures(transaction, keep=0 if will_sign else 1)
        is_7bit = (
            transaction.body != "binarymime" and transaction.stored is None and _is_ascii.call(transaction.content)
        )
        if is_7bit and not (message.dkim or stored_keys):
            return transaction
        signers = [await self._build_signer_from_request(request) for request in message.dkim]
        seal_request = await self._plan_seal(message, transaction, signers)
        message_signers = [
            signer for signer, request in zip(signers, message.dkim, strict=True) if "dkim" in request.protocols
        ]
        plan = _SigningPlan(
            signers=_deduplicate_signers(
                [*message_signers, *[await self._build_signer_from_key(key) for key in stored_keys]]
            ),
            seal_request=seal_request,
            clock=self._clock,
            log_unsigned=lambda reason: self._log_unsigned(message, reason),
            convert_8bit=self._options.current.delivery_convert_8bit,
        )
        if preset is not None:
            plan = _restrict_plan(plan, preset)
        return replace(
            transaction,
            prepare_for_peer=plan,
            extra_bytes=_estimate_extra_bytes(plan, transaction),
        )

    async def keep_aligned(self, message: OutboxMessage, transaction: Transaction, sender: Address) -> Transaction:
        """Return the planned *transaction*, with the original *sender* if its new return path may break DMARC.

        Mail from untrusted clients is left to ``keep_unaligned``: it is being forwarded, so its own sender fails SPF.
        """
        return_path, plan = transaction.reverse_path, transaction.prepare_for_peer
        if return_path is None or return_path == sender or not self._names.is_trusted(message.properties):
            return transaction
        may_break_dmarc = await self._alignment.may_break_dmarc(
            transaction.content,
            sender_domain=sender.domain,
            new_domain=return_path.domain,
            signing_domains=[signer.domain for signer in plan.signers] if isinstance(plan, _SigningPlan) else (),
        )
        return replace(transaction, reverse_path=sender) if may_break_dmarc else transaction

    def is_trusted(self, message: OutboxMessage) -> bool:
        """Return whether mtaq may vouch for the From header of *message*."""
        return self._names.is_trusted(message.properties)

    async def keep_unaligned(
        self, message: OutboxMessage, transaction: Transaction, feedback_domain: str
    ) -> Transaction:
        """Return the *transaction* of untrusted mail, with a return path that cannot make a forgery pass DMARC."""
        return_path = await choose_return_path(
            message,
            transaction.content,
            transaction.reverse_path,
            feedback_domain=feedback_domain,
            ehlo_name=self._names.ehlo_name(None),
            new_dns_lookup=self._new_dns_lookup,
        )
        if return_path == transaction.reverse_path:
            return transaction
        self._log_unsigned(
            message, f"sent from <{return_path or ''}>, because an untrusted client may have forged the From header"
        )
        return replace(transaction, reverse_path=return_path)

    def _log_unsigned(self, message: OutboxMessage, reason: str) -> None:
        self._events.write(
            DELIVERY_UNSIGNED,
            message_id=message.message_id,
            copy_id=message.copy_id,
            forward_path=message.recipient,
            reason=reason,
        )

    def _find_stored_keys(self, message: OutboxMessage, content: bytes) -> Sequence[DkimKey]:
        """Return the stored keys for the From domains, or none if the submitter was untrusted."""
        if "dkim_keys" not in self._rules.tables:
            return ()
        author_domains = find_author_domains(content)
        if author_domains.problem is not None:
            self._log_unsigned(message, f"cannot select a DKIM key: {author_domains.problem}")
        keys = [key for domain in author_domains.domains for key in dkim_keys(self._rules, _normalize_domain(domain))]
        if keys and not self._names.is_trusted(message.properties):
            self._log_unsigned(
                message, "stored keys are not used for mail from an untrusted client (connection.trusted)"
            )
            return ()
        return list(dict.fromkeys(keys))

    async def _build_signer_from_request(self, request: DkimRequest) -> Signer:
        """Build a signer from the message's ``dkim`` property.

        Raises:
            HostFailure: The request is invalid.
        """
        try:
            key = await self._keys.get(request.key)
        except UnusableKey as error:
            raise _make_invalid_request_failure(f"{request.json_path}.key: {error}", "5.7.5") from None
        oversigned_headers = () if request.oversign is True else _encode_header_names(request.oversign)
        try:
            return Signer(
                domain=normalize_signing_name(request.domain, f"{request.json_path}.domain", 2),
                selector=normalize_signing_name(request.selector, f"{request.json_path}.selector", 1),
                key=key,
                canonicalization=parse_canonicalization(request.canonicalization),
                extra_headers=(*_encode_header_names(request.headers), *oversigned_headers),
                oversigned=None if request.oversign is True else OVERSIGNED_HEADERS.union(oversigned_headers),
                expires_at=request.expires_at,
                lifetime=request.lifetime,
            )
        except CannotSign as error:
            raise _make_invalid_request_failure(str(error), "5.7.5") from None

    async def _build_signer_from_key(self, key: DkimKey) -> Signer:
        """Build a signer from a configured key.

        Raises:
            HostFailure: The key is unusable.
        """
        try:
            return Signer(
                domain=normalize_signing_name(key.domain, "the domain", 2),
                selector=normalize_signing_name(key.selector, "the selector", 1),
                key=await self._keys.get(key.pem),
                extra_headers=_encode_header_names(name.lower() for name in key.headers if ";" not in name),
            )
        except (UnusableKey, CannotSign) as error:
            text = f"DKIM key {key.id} cannot be used: {error}"
            result = AttemptResult(state="process", result="error", code=451, status="4.7.5", description=text)
            raise HostFailure(result) from None

    async def _plan_seal(
        self, message: OutboxMessage, transaction: Transaction, signers: Sequence[Signer]
    ) -> _SealRequest | None:
        """Return the ARC set to add, if any. Only the first ARC key is used."""
        signer = next(
            (signer for signer, request in zip(signers, message.dkim, strict=True) if "arc" in request.protocols), None
        )
        if signer is None:
            return None
        received_content = message.content if message.body == "binarymime" else normalize_line_endings(message.content)
        received_message = SignedMessage(received_content, transaction.stored)
        recorded_check = _get_recorded_arc_check(message)
        verdict = _get_recorded_verdict(recorded_check, received_message)
        if verdict is None:
            verdict = await self._validate_arc_chain(received_message, len(received_content))
        if verdict not in _ARC_VERDICTS:
            self._log_unsigned(message, "not sealed: DNS lookup of the ARC chain's keys failed")
            return None
        results = self._build_authentication_results(
            message, received_message, None if recorded_check.get("arc") == verdict else verdict
        )
        return _SealRequest(signer, _ARC_VERDICTS[verdict], results)

    async def _validate_arc_chain(self, message: SignedMessage, size_bytes: int) -> str:
        """Validate the ARC chain of *message* and return the verdict."""
        if not has_arc_headers(message):
            return "none"
        if self._new_dns_lookup is None:
            return "temperror"
        chain = await asyncio.to_thread(find_chain, message)
        return (await run_dns_steps(check_arc(chain, now=self._clock()), self._new_dns_lookup())).result

    def _build_authentication_results(
        self, message: OutboxMessage, received_message: SignedMessage, arc: str | None
    ) -> bytes:
        hostname = message.properties.get("hostname")
        receiving_hostname = hostname if isinstance(hostname, str) and hostname else self._names.ehlo_name(None)
        authserv_id = self._names.authserv_id or receiving_hostname
        checks = message.properties.get("checks")
        if isinstance(checks, list):
            return format_results_from_checks(authserv_id, checks, arc=arc, utf8=message.smtputf8)
        return merge_results_headers(received_message, authserv_id, arc=arc)


def _get_recorded_arc_check(message: OutboxMessage) -> dict[str, Any]:
    """Return the ARC check recorded on receipt, or an empty dict if there was none."""
    checks = message.properties.get("checks")
    items = checks if isinstance(checks, list) else []
    return next((item for item in items if isinstance(item, dict) and isinstance(item.get("arc"), str)), {})


def _get_recorded_verdict(recorded_check: dict[str, Any], message: SignedMessage) -> str | None:
    """Return the ARC verdict recorded when the message was received, if it applies to the current ARC chain."""
    if not has_arc_headers(message):
        return "none"
    is_same_chain = recorded_check.get("instances") == find_highest_instance(message)
    return (
        str(recorded_check["arc"]) if is_same_chain and recorded_check["arc"] in ("pass", "fail", "temperror") else None
    )


def _normalize_domain(domain: str) -> str:
    """Normalize a domain for rule lookup."""
    try:
        return parse_domain(domain)
    except ValueError:
        return domain


def _encode_header_names(names: Iterable[str]) -> tuple[bytes, ...]:
    return tuple(name.encode("ascii", "replace") for name in names)


def _deduplicate_signers(signers: Sequence[Signer]) -> tuple[Signer, ...]:
    """Keep the first signer per domain, selector and algorithm, so that the message's own key wins."""
    return tuple(
        {(signer.domain, signer.selector, signer.key.algorithm): signer for signer in reversed(signers)}.values()
    )[::-1]


def _restrict_plan(plan: _SigningPlan, preset: SmarthostProvider) -> _SigningPlan:
    """Return a plan whose signatures the provider accepts and leaves intact."""
    signers, seal_request, excluded = plan.signers, plan.seal_request, _encode_header_names(preset.replaced_headers)
    if preset.allows_one_signature and signers:  # prefer RSA, which all receivers support
        signers = (next((signer for signer in signers if signer.key.algorithm.startswith("rsa")), signers[0]),)
    if seal_request is not None:
        seal_request = replace(seal_request, signer=replace(seal_request.signer, excluded_headers=excluded))
    signers = tuple(replace(signer, excluded_headers=excluded) for signer in signers)
    return replace(plan, signers=signers, seal_request=seal_request)


def _remove_signatures(transaction: Transaction, *, keep: int) -> Transaction:
    """Remove all but the topmost *keep* of the existing DKIM signatures."""
    content = transaction.content
    signatures = list(_SIGNATURE_HEADER.finditer(content, 0, header_end(content)))[keep:]
    if not signatures:
        return transaction
    starts = [0, *(signature.end() for signature in signatures)]
    ends = [*(signature.start() for signature in signatures), len(content)]
    return replace(transaction, content=b"".join(content[start:end] for start, end in zip(starts, ends, strict=True)))


def _estimate_extra_bytes(plan: _SigningPlan, transaction: Transaction) -> int:
    encoding_overhead = transaction.size_bytes * 2 // 5 if transaction.body == "binarymime" else 0
    seal_bytes = 0 if plan.seal_request is None else 2 * SIGNATURE_BYTES + len(plan.seal_request.results)
    return encoding_overhead + seal_bytes + SIGNATURE_BYTES * len(plan.signers)


def _make_invalid_request_failure(text: str, status: str) -> HostFailure:
    return HostFailure(
        AttemptResult(state="process", result="invalid", code=554, status=status, description=text, final=True)
    )
