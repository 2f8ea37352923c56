"""Validate an ARC chain (RFC 8617 §5.2).

``arc_chain.find_chain`` parses and hashes; ``check_arc`` fetches the keys and verifies. The newest ARC set is verified
first: if it fails, the other keys need not be fetched. ``pass`` means that every hop sealed what it received, not that
any hop is honest; the consumer decides which sealers to trust.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from mtaq.model.dns import DnsAnswer, DnsQuery
from mtaq.protocols.mailauth.arc_chain import ArcChain, ArcMessageSignature, ArcSeal, ArcSet
from mtaq.protocols.mailauth.dkim_key import verify_signature
from mtaq.protocols.mailauth.dkim_signature import Signature, VerificationError
from mtaq.protocols.mailauth.lookup import DnsSteps
from mtaq.protocols.mailauth.verdict import AuthResult, Verdict

_AnswersByKeyName = dict[str, DnsAnswer]


@dataclass(frozen=True, slots=True)
class ArcResult:
    """The result of ARC validation.

    Attributes:
        result: ``none``, ``pass`` or ``fail``; ``temperror`` if a required key lookup failed.
        instances: The number of ARC sets.
        oldest_pass: The lowest instance from which every ARC-Message-Signature verifies; any modification happened
            before it. 0 unless the chain passes.
        sealers: The ``d=`` of each seal, from instance 1; empty for a malformed chain.
        reason: Why the chain did not pass; ``None`` if it passed or is absent.
    """

    result: AuthResult
    instances: int = 0
    oldest_pass: int = 0
    sealers: tuple[str, ...] = ()
    reason: str | None = None

    def to_json(self) -> Sequence[dict[str, Any]]:
        """Return the ``checks[]`` entry."""
        item: dict[str, Any] = {"arc": self.result}
        if self.result == "none":
            return [item]
        item |= {"instances": self.instances, "sealers": list(self.sealers)}
        if self.oldest_pass:
            item["oldest-pass"] = self.oldest_pass
        return [item if self.reason is None else item | {"reason": self.reason}]

    def verdicts(self) -> Sequence[Verdict]:
        """Return the Authentication-Results entry.

        In that header, ``oldest-pass=0`` means that every ARC-Message-Signature verifies (RFC 8617 §5.2).
        """
        properties: tuple[tuple[str, str], ...] = ()
        if self.oldest_pass:
            oldest_pass = self.oldest_pass if self.oldest_pass > 1 else 0
            properties = (("header.oldest-pass", str(oldest_pass)),)
        return [Verdict("arc", self.result, self.reason, properties)]


def check_arc(chain: ArcChain, *, now: datetime) -> DnsSteps[ArcResult]:
    """Validate *chain*, using at most two rounds of DNS queries."""
    if not chain.sets:
        return ArcResult("none") if chain.problem is None else ArcResult("fail", chain.instances, reason=chain.problem)
    sealers = tuple(arc_set.seal.signature_id.domain for arc_set in chain.sets)
    try:
        oldest_pass = yield from _validate_chain(chain, now)
    except VerificationError as error:
        result: AuthResult = "temperror" if error.result == "temperror" else "fail"
        return ArcResult(result, chain.instances, sealers=sealers, reason=error.reason)
    return ArcResult("pass", chain.instances, oldest_pass, sealers)


def _validate_chain(chain: ArcChain, now: datetime) -> DnsSteps[int]:
    """Verify the chain and return its ``oldest-pass`` instance number.

    Raises:
        VerificationError: The chain does not pass.
    """
    if any(arc_set.seal.verdict == "fail" for arc_set in chain.sets):
        raise VerificationError("fail", "an earlier hop marked the chain as failed (cv=fail)")
    *older_sets, newest_set = chain.sets
    _require_signature(newest_set.message_signature, chain.instances)
    answers: _AnswersByKeyName = {}
    yield from _fetch_keys([newest_set], answers)
    _verify_signature(newest_set.message_signature, answers, now, chain.instances)
    _verify_seal(newest_set.seal, answers, chain.instances)
    yield from _fetch_keys(older_sets, answers)
    for instance in range(len(older_sets), 0, -1):
        _verify_seal(older_sets[instance - 1].seal, answers, instance)
    return _find_oldest_pass([arc_set.message_signature for arc_set in older_sets], answers, now)


def _fetch_keys(sets: Sequence[ArcSet], answers: _AnswersByKeyName) -> DnsSteps[None]:
    signature_ids = [arc_set.seal.signature_id for arc_set in sets]
    signatures = [arc_set.message_signature.signature for arc_set in sets]
    signature_ids += [signature.signature_id for signature in signatures if signature is not None]
    key_names = [
        name for name in dict.fromkeys(signature_id.key_name for signature_id in signature_ids) if name not in answers
    ]
    if key_names:
        answers.update(zip(key_names, (yield [DnsQuery(name, "TXT") for name in key_names]), strict=True))


def _verify_seal(seal: ArcSeal, answers: Mapping[str, DnsAnswer], instance: int) -> None:
    try:
        verify_signature(seal.signature_id, answers[seal.signature_id.key_name], seal.value, seal.digest)
    except VerificationError as error:
        raise VerificationError(error.result, f"seal {instance}: {error.reason}") from error


def _verify_signature(
    message_signature: ArcMessageSignature, answers: Mapping[str, DnsAnswer], now: datetime, instance: int
) -> None:
    signature = _require_signature(message_signature, instance)
    time_error = signature.time_error(now)
    if time_error:
        raise VerificationError("fail", f"signature {instance}: {time_error}")
    try:
        verify_signature(
            signature.signature_id, answers[signature.signature_id.key_name], signature.value, message_signature.digest
        )
    except VerificationError as error:
        raise VerificationError(error.result, f"signature {instance}: {error.reason}") from error


def _require_signature(message_signature: ArcMessageSignature, instance: int) -> Signature:
    if message_signature.signature is None:
        raise VerificationError("fail", f"signature {instance}: {message_signature.problem}")
    return message_signature.signature


def _find_oldest_pass(
    older_signatures: Sequence[ArcMessageSignature], answers: Mapping[str, DnsAnswer], now: datetime
) -> int:
    """Return the lowest instance from which all signatures verify. The newest has already been verified."""
    for instance in range(len(older_signatures), 0, -1):
        try:
            _verify_signature(older_signatures[instance - 1], answers, now, instance)
        except VerificationError:
            return instance + 1
    return 1
