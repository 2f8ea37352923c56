"""Track failed logins and protocol abuse, and block repeat offenders.

``mtaq.limits.clients`` defines what counts as one client. Counts are shared by an instance's processes; the resulting
blocks apply to all instances.
"""

from __future__ import annotations

from collections.abc import Callable

from mtaq.limits.clients import client_key
from mtaq.model.message import ConnectionFacts
from mtaq.model.reply import Reply
from mtaq.net.addresses import is_internal
from mtaq.net.counters import CountTable
from mtaq.smtp import codes
from mtaq.state.state import State

#: The counting window, and the duration of a block.
WINDOW_S = 600.0

#: Abusive sessions within the window that trigger a block.
MOST_ABUSES = 10


class Misdeeds:
    """Counts failed logins and abusive sessions per client."""

    def __init__(self, *, counts: CountTable, state: State, now: Callable[[], float]) -> None:
        """Count in *counts* (a ``WINDOW_S`` window on the *now* clock) and record blocks in *state*."""
        self._counts = counts
        self._state = state
        self._now = now

    def failed_logins(self, ip: str) -> int:
        """Return how many logins from this client failed within the window."""
        return self._counts.count(_key(b"login ", ip), now=self._now())

    async def login_failed(self, ip: str, *, most: int, block: bool) -> bool:
        """Count a failed login; return whether the limit is reached, blocking the client if *block* is set."""
        count = self._counts.add(_key(b"login ", ip), now=self._now())
        if count < most:
            return False
        if block:
            await self._block(ip, f"{count} failed logins")
        return True

    async def abused(self, ip: str, *, block: bool) -> None:
        """Count a session closed for protocol abuse, and block the client once it reaches the limit."""
        count = self._counts.add(_key(b"abuse ", ip), now=self._now())
        if count >= MOST_ABUSES and block:
            await self._block(ip, f"{count} sessions with protocol abuse")

    async def _block(self, ip: str, reason: str) -> None:
        await self._state.add_block(ip, reason=reason, duration_s=WINDOW_S, automatic=True)


def is_abuse(final_reply: Reply, client: ConnectionFacts) -> bool:
    """Return whether a session that ended with *final_reply* counts towards blocking its client.

    Health probes talk early or speak HTTP. They come from this host or its LAN (a Docker gateway, a Kubernetes node),
    and share their IP address with real senders.
    """
    if final_reply in (codes.NOT_HTTP, codes.EARLY_TALKER):
        return client.remote_ip != client.local_ip and not is_internal(client.remote_ip)
    return final_reply == codes.TOO_MANY_ERRORS


def _key(kind: bytes, ip: str) -> bytes:
    return kind + client_key(ip)
