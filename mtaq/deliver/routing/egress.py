# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Source IP selection: the message's ``ips``, then its pool, then the default IPs, then the kernel's choice.

This module only orders the candidates; bind errors surface on connect. An ``ips`` value equal to
``connection.local-ip`` was set by our own SMTP server (``smtp-mappable-ips``) and is only a hint, with the default IPs
as a fallback. Other ``ips`` values and pools have no fallback. Addresses are normalized because limits are counted per
IP.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass

from mtaq.model.ip import parse_unmapped_ip
from mtaq.model.message import OutboxMessage
from mtaq.rules.types.pool import Pool, PoolMember


@dataclass(frozen=True, slots=True)
class SourceIps:
    """Source IPs in the order to try them.

    Attributes:
        preferred: IPs from the message or configuration; ``None`` lets the kernel choose.
        fallback: Used if no preferred IP can be bound.
        is_mandatory: Whether ``ips`` named them explicitly, making a bind failure permanent.
    """

    preferred: tuple[str | None, ...]
    fallback: tuple[str | None, ...] = ()
    is_mandatory: bool = False

    def prefer(self, source: str | None) -> SourceIps:
        """Return a copy with the given IP first, if listed, so that a parked message uses the IP it waited for."""
        if source is None or source not in self.preferred + self.fallback:
            return self
        return SourceIps(
            _move_to_front(source, self.preferred), _move_to_front(source, self.fallback), self.is_mandatory
        )


def _move_to_front(source: str, sources: tuple[str | None, ...]) -> tuple[str | None, ...]:
    if source not in sources:
        return sources
    return (source, *(other for other in sources if other != source))


def choose_sources(
    message: OutboxMessage, default_ips: Sequence[str], rng: random.Random, *, pool: Pool | None = None
) -> SourceIps:
    """Return the source IPs for *message*.

    IPs are shuffled to spread the load; members of *pool* are shuffled by weight.
    """
    defaults: tuple[str | None, ...] = _shuffle(default_ips, rng) or (None,)
    if message.ips:
        is_preference_only = message.ips == (message.local_ip,)
        ips = tuple(dict.fromkeys(map(_normalize_ip, message.ips)))
        return SourceIps(
            _shuffle(ips, rng), defaults if is_preference_only else (), is_mandatory=not is_preference_only
        )
    if pool is not None:
        return SourceIps(_shuffle_by_weight(pool.members, rng))
    return SourceIps(defaults)


def _normalize_ip(text: str) -> str:
    """Return the RFC 5952 form of an IP, unwrapping IPv4-mapped addresses. Other text is returned unchanged."""
    try:
        return str(parse_unmapped_ip(text))
    except ValueError:
        return text


def _shuffle(ips: Sequence[str], rng: random.Random) -> tuple[str, ...]:
    if len(ips) < 2:
        return tuple(ips)
    return tuple(rng.sample(list(ips), len(ips)))


def _shuffle_by_weight(members: Sequence[PoolMember], rng: random.Random) -> tuple[str, ...]:
    """Order the members of an IP pool by weighted random sampling without replacement."""
    remaining_members, ips = list(members), []
    while remaining_members:
        (member,) = rng.choices(remaining_members, [candidate.weight for candidate in remaining_members])
        remaining_members.remove(member)
        ips.append(member.ip)
    return tuple(ips)
