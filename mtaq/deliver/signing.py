"""DKIM signing and ARC sealing, using the message's own keys and those configured for its From domain.

``SigningPlanner.plan`` validates the keys before connecting. Signing itself is the last step
(``Transaction.variant_for``), because the server's extensions decide whether the content must be re-encoded, and
signing a message that is then parked would be wasted work.

An invalid signing request fails the message with ``process``/``invalid``. An unusable configured key defers it, so that
it is never sent unsigned. If RFC 8617 forbids a seal or the From domain is unknown, that step is skipped and logged.
Keys never appear in errors, logs or ``repr``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any

from mtaq.deliver.ending import Ending, HostFailure
from mtaq.deliver.names import DeliveryNames
from mtaq.deliver.signing_keys import KeyRing
from mtaq.mailauth.arc import check_arc
from mtaq.mailauth.arc_chain import find_chain, has_sets, highest_instance
from mtaq.mailauth.arc_seal import ChainVerdict, NotSealed, seal
from mtaq.mailauth.arc_seal_results import results_in, results_of_checks
from mtaq.mailauth.asking import answered
from mtaq.mailauth.dkim_canonical import parse_canonicalization
from mtaq.mailauth.dkim_message import SignedMessage, is_large
from mtaq.mailauth.dkim_sign import OVERSIGNED, CannotSign, Signer, signature_fields, signing_name
from mtaq.mailauth.dkim_sign_key import UnusableKey
from mtaq.mailauth.from_field import authors
from mtaq.mime.downconvert import CannotConvert, with_crlf_header, without_binary
from mtaq.model.dkim_property import DkimRequest
from mtaq.model.dns import Ask
from mtaq.model.message import OutboxMessage, StoredBody
from mtaq.smtp.client_commands import PeerExtensions, Transaction
from mtaq.smtp.data import normalise_line_ends
from mtaq.smtp.grammar import parse_domain
from mtaq.state.control import LiveControl
from mtaq.state.kinds.dkim import DkimKey, dkim_keys
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.vocabulary import DELIVERY_UNSIGNED

#: Each signature takes about 0.3 ms; more than this many are computed in a thread.
QUICK_SIGNATURES = 3
#: Upper estimate of a signature's size, for byte rate limits.
SIGNATURE_BYTES = 1_500

_VERDICTS: dict[str, ChainVerdict] = {"none": "none", "pass": "pass", "fail": "fail"}


@dataclass(frozen=True, slots=True)
class _Sealing:
    """An ARC set to be added: see ``arc_seal.seal``."""

    signer: Signer
    verdict: ChainVerdict
    results: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class _Plan:
    """The conversion and signing to apply once the server's extensions are known.

    Attributes:
        signers: The first signer's header goes on top.
        log_unsigned: Logs why a signature or seal was skipped.
        convert_8bit: Whether to encode 8-bit content for servers without 8BITMIME.
    """

    signers: tuple[Signer, ...]
    sealing: _Sealing | None
    clock: Callable[[], datetime] = field(repr=False)
    tell: Callable[[str], None] = field(repr=False)
    converts: bool

    async def variant(self, transaction: Transaction, peer: PeerExtensions) -> Transaction:
        """Return *transaction* converted and signed for *peer*.

        Raises:
            HostFailure: The message cannot be signed.
            StoreError: The stored body cannot be read.
        """
        converts = self._converts(transaction, peer)
        if not (converts or self.signers or self.sealing):
            return replace(transaction, variant_for=None, extra_bytes=0)
        try:
            if self._takes_time(transaction):
                made, untold = await asyncio.to_thread(self._made, transaction, peer, converts)
            else:
                made, untold = self._made(transaction, peer, converts)
        except CannotSign as error:
            raise _invalid(f"dkim: {error}", "5.6.0") from error
        if untold is not None:
            self.tell(untold)
        return made

    def _converts(self, transaction: Transaction, peer: PeerExtensions) -> bool:
        if transaction.stored is not None:
            return False  # conversion would load the whole body into memory
        if transaction.body == "binarymime":
            return not (peer.chunking and peer.binarymime)
        return self.converts and not peer.eightbitmime and not transaction.content.isascii()

    def _takes_time(self, transaction: Transaction) -> bool:
        keys = [signer.key for signer in self._all_signers()]
        is_slow = transaction.stored is not None or is_large(transaction.content)
        return is_slow or len(keys) > QUICK_SIGNATURES or not all(key.is_quick for key in keys)

    def _all_signers(self) -> Iterable[Signer]:
        return self.signers if self.sealing is None else (*self.signers, self.sealing.signer)

    def _made(self, transaction: Transaction, peer: PeerExtensions, converts: bool) -> tuple[Transaction, str | None]:
        content, body, untold = transaction.content, transaction.body, None
        if converts:
            try:
                content = without_binary(content, seven_bit=self.converts and not peer.eightbitmime)
                body = "7bit" if content.isascii() else "8bitmime"
            except CannotConvert:
                pass  # the session rejects binary content; 8-bit content is sent as is, which usually works
        if self.signers or self.sealing is not None:
            content, untold = self._signed(
                with_crlf_header(content) if body == "binarymime" else content, transaction.stored
            )
        return replace(transaction, content=content, body=body, variant_for=None, extra_bytes=0), untold

    def _signed(self, content: bytes, stored: StoredBody | None) -> tuple[bytes, str | None]:
        now = self.clock()
        if self.signers:
            content = b"".join([*signature_fields(SignedMessage(content, stored), self.signers, now=now), content])
        if self.sealing is None:
            return content, None
        asked = self.sealing
        try:
            added = seal(content, asked.signer, verdict=asked.verdict, results=asked.results, now=now, stored=stored)
        except NotSealed as error:
            return content, f"not sealed: {error}"
        return added + content, None


class Signing:
    """Determines which keys sign a message.

    Attributes:
        convert_8bit: ``delivery-convert-8bit``; may be replaced at any time.
    """

    def __init__(
        self,
        control: LiveControl,
        names: DeliveryNames,
        *,
        inquire: Callable[[], Ask] | None,
        events: EventLog,
        clock: Callable[[], datetime],
    ) -> None:
        """Sign with per-message keys and the keys in *rules*.

        Args:
            new_dns_lookup: Creates a DNS lookup for one ARC validation. Without it, only chains validated on receipt
                are extended.
        """
        self._control = control
        self._names = names
        self._inquire = inquire
        self._events = events
        self._clock = clock
        self._keys = KeyRing()
        self.converts = True

    async def plan(self, message: OutboxMessage, transaction: Transaction) -> Transaction:
        """Return *transaction* with a signing plan attached, or unchanged if it needs none.

        Args:
            message: The outbox message.
            transaction: Its transaction, with header edits applied.

        Raises:
            HostFailure: A signing request is invalid, or a configured key is unusable.
        """
        ours = self._keys_for(message, transaction.content)
        if not (message.dkim or ours or transaction.body == "binarymime" or not transaction.content.isascii()):
            return transaction
        signers = [await self._signer_asked(request) for request in message.dkim]
        sealing = await self._sealing(message, transaction, signers)
        own = [signer for signer, request in zip(signers, message.dkim, strict=True) if "dkim" in request.protocols]
        plan = _Plan(
            signers=_each_once([*own, *[await self._signer_of(key) for key in ours]]),
            sealing=sealing,
            clock=self._clock,
            tell=lambda reason: self._tell(message, reason),
            converts=self.converts,
        )
        return replace(
            transaction,
            variant_for=plan.variant,
            extra_bytes=_extra_bytes(plan, transaction),
        )

    def _tell(self, message: OutboxMessage, reason: str) -> None:
        self._events.write(
            DELIVERY_UNSIGNED, message_id=message.message_id, forward_path=message.recipient, reason=reason
        )

    def _keys_for(self, message: OutboxMessage, content: bytes) -> Sequence[DkimKey]:
        """Return the stored keys for the From domains, or none if the submitter was untrusted."""
        if "dkim_keys" not in self._control.tables:
            return ()
        claimed = authors(content)
        if claimed.problem is not None:
            self._tell(message, f"cannot select a DKIM key: {claimed.problem}")
        found = [key for domain in claimed.domains for key in dkim_keys(self._control, _spelled(domain))]
        if found and not self._names.is_trusted(message.properties):
            self._tell(message, "stored keys are not used for mail from an untrusted client (connection.trusted)")
            return ()
        return list(dict.fromkeys(found))

    async def _signer_asked(self, request: DkimRequest) -> Signer:
        """Build a signer from the message's ``dkim`` property.

        Raises:
            HostFailure: The request is invalid.
        """
        try:
            key = await self._keys.key(request.key)
        except UnusableKey as error:
            raise _invalid(f"{request.where}.key: {error}", "5.7.5") from None
        oversigned = () if request.oversign is True else _encoded(request.oversign)
        try:
            return Signer(
                domain=signing_name(request.domain, f"{request.where}.domain", 2),
                selector=signing_name(request.selector, f"{request.where}.selector", 1),
                key=key,
                canonicalization=parse_canonicalization(request.canonicalization),
                names=(*_encoded(request.headers), *oversigned),
                oversigned=None if request.oversign is True else OVERSIGNED.union(oversigned),
                expires_at=request.expires_at,
                lifetime=request.lifetime,
            )
        except CannotSign as error:
            raise _invalid(str(error), "5.7.5") from None

    async def _signer_of(self, key: DkimKey) -> Signer:
        """Build a signer from a configured key.

        Raises:
            HostFailure: The key is unusable.
        """
        try:
            return Signer(
                domain=signing_name(key.domain, "the domain", 2),
                selector=signing_name(key.selector, "the selector", 1),
                key=await self._keys.key(key.pem),
                names=_encoded(name.lower() for name in key.headers if ";" not in name),
            )
        except (UnusableKey, CannotSign) as error:
            text = f"DKIM key {key.id} cannot be used: {error}"
            ending = Ending(state="process", result="error", code=451, status="4.7.5", description=text)
            raise HostFailure(ending) from None

    async def _sealing(
        self, message: OutboxMessage, transaction: Transaction, signers: Sequence[Signer]
    ) -> _Sealing | None:
        """Return the ARC set to add, if any. Only the first ARC key is used."""
        signer = next(
            (signer for signer, request in zip(signers, message.dkim, strict=True) if "arc" in request.protocols), None
        )
        if signer is None:
            return None
        original = message.content if message.body == "binarymime" else normalise_line_ends(message.content)
        before = SignedMessage(original, transaction.stored)
        told = _arc_check(message)
        found = _verdict_told(told, before)
        if found is None:
            found = await self._verified(before, len(original))
        if found not in _VERDICTS:
            self._tell(message, "not sealed: DNS lookup of the ARC chain's keys failed")
            return None
        results = self._results(message, before, None if told.get("arc") == found else found)
        return _Sealing(signer, _VERDICTS[found], results)

    async def _verified(self, message: SignedMessage, size_bytes: int) -> str:
        """Validate the ARC chain of *message* and return the verdict."""
        if not has_sets(message):
            return "none"
        if self._inquire is None:
            return "temperror"
        chain = await asyncio.to_thread(find_chain, message)
        return (await answered(check_arc(chain, now=self._clock()), self._inquire())).word

    def _results(self, message: OutboxMessage, before: SignedMessage, arc: str | None) -> bytes:
        hostname = message.properties.get("hostname")
        fallback = hostname if isinstance(hostname, str) and hostname else self._names.ehlo_name(None)
        authserv_id = self._names.authserv_id or fallback
        checks = message.properties.get("checks")
        if isinstance(checks, list):
            return results_of_checks(authserv_id, checks, arc=arc, utf8=message.smtputf8)
        return results_in(before, authserv_id, arc=arc)


def _arc_check(message: OutboxMessage) -> dict[str, Any]:
    """Return the ARC check recorded on receipt, or an empty dict if there was none."""
    checks = message.properties.get("checks")
    items = checks if isinstance(checks, list) else []
    return next((item for item in items if isinstance(item, dict) and isinstance(item.get("arc"), str)), {})


def _verdict_told(told: dict[str, Any], message: SignedMessage) -> str | None:
    """Return the verdict recorded on receipt, if it applies to the message's current chain."""
    if not has_sets(message):
        return "none"
    is_about_it = told.get("instances") == highest_instance(message)
    return str(told["arc"]) if is_about_it and told["arc"] in ("pass", "fail", "temperror") else None


def _spelled(domain: str) -> str:
    """Normalize a domain for rule lookup."""
    try:
        return parse_domain(domain)
    except ValueError:
        return domain


def _encoded(names: Iterable[str]) -> tuple[bytes, ...]:
    return tuple(name.encode("ascii", "replace") for name in names)


def _each_once(signers: Sequence[Signer]) -> tuple[Signer, ...]:
    """Keep the first signer per domain, selector and algorithm, so that the message's own key wins."""
    return tuple({(one.domain, one.selector, one.key.algorithm): one for one in reversed(signers)}.values())[::-1]


def _extra_bytes(plan: _Plan, transaction: Transaction) -> int:
    grown = len(transaction.content) * 2 // 5 if transaction.body == "binarymime" else 0
    sealed = 0 if plan.sealing is None else 2 * SIGNATURE_BYTES + len(plan.sealing.results)
    return grown + sealed + SIGNATURE_BYTES * len(plan.signers)


def _invalid(text: str, status: str) -> HostFailure:
    return HostFailure(Ending(state="process", result="invalid", code=554, status=status, description=text, final=True))
