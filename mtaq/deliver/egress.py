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

from mtaq.model.ip import plain_address
from mtaq.model.message import OutboxMessage
from mtaq.state.kinds.pool import Pool, PoolMember


@dataclass(frozen=True, slots=True)
class Sources:
    """Source IPs in the order to try them.

    Attributes:
        preferred: IPs from the message or configuration; ``None`` lets the kernel choose.
        fallback: Used if no preferred IP can be bound.
        is_mandatory: Whether ``ips`` named them explicitly, making a bind failure permanent.
    """

    wanted: tuple[str | None, ...]
    fallback: tuple[str | None, ...] = ()
    must: bool = False

    def beginning_with(self, source: str | None) -> Sources:
        """Return a copy with *source* first, if present, so that a message reuses the IP it waited for."""
        if source is None or source not in self.wanted + self.fallback:
            return self
        return Sources(_beginning_with(source, self.wanted), _beginning_with(source, self.fallback), self.must)


def _beginning_with(source: str, sources: tuple[str | None, ...]) -> tuple[str | None, ...]:
    if source not in sources:
        return sources
    return (source, *(other for other in sources if other != source))


def choose_sources(
    message: OutboxMessage, default_ips: Sequence[str], rng: random.Random, *, pool: Pool | None = None
) -> Sources:
    """Return the source IPs for *message*.

    IPs are shuffled to spread the load; members of *pool* are shuffled by weight.
    """
    defaults: tuple[str | None, ...] = _shuffled(default_ips, rng) or (None,)
    if message.ips:
        is_wish = message.ips == (message.local_ip,)
        ips = tuple(dict.fromkeys(map(_plain, message.ips)))
        return Sources(_shuffled(ips, rng), defaults if is_wish else (), must=not is_wish)
    if pool is not None:
        return Sources(_by_weight(pool.members, rng))
    return Sources(defaults)


def _plain(text: str) -> str:
    """Return the RFC 5952 form of an IP, unwrapping IPv4-mapped addresses. Other text is returned unchanged."""
    try:
        return str(plain_address(text))
    except ValueError:
        return text


def _shuffled(ips: Sequence[str], rng: random.Random) -> tuple[str, ...]:
    if len(ips) < 2:
        return tuple(ips)
    return tuple(rng.sample(list(ips), len(ips)))


def _by_weight(members: Sequence[PoolMember], rng: random.Random) -> tuple[str, ...]:
    """Order the members by weighted random sampling without replacement."""
    left, drawn = list(members), []
    while left:
        (member,) = rng.choices(left, [each.weight for each in left])
        left.remove(member)
        drawn.append(member.ip)
    return tuple(drawn)
