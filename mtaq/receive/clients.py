"""Track failed logins and protocol abuse, and block repeat offenders.

``mtaq.limits.clients`` defines what counts as one client. Counts are shared by an instance's processes, and in a
cluster, failed logins are also counted across hosts. The resulting blocks apply to all instances.

A device that keeps retrying an outdated password is not guessing, and others may share its IP address. Repeating the
same failed login therefore locks out only that username at that IP address. The whole address is blocked only after
failures with several different credentials.
"""

from __future__ import annotations

from collections.abc import Callable

from mtaq.limits.clients import client_key
from mtaq.limits.counters import CountTable
from mtaq.model.message import ConnectionInfo
from mtaq.model.reply import Reply
from mtaq.net.addresses import is_internal
from mtaq.protocols.smtp import codes
from mtaq.rules.state import State
from mtaq.storage.logins.local import LoginFailureStore

#: The counting window, and the duration of a block.
WINDOW_S = 600.0

#: Abusive sessions within the window that trigger a block.
MAX_ABUSIVE_SESSIONS = 10


class AbuseTracker:
    """Counts failed logins and abusive sessions per client."""

    def __init__(
        self, *, counts: CountTable, state: State, now: Callable[[], float], failures: LoginFailureStore
    ) -> None:
        """Create a tracker.

        Args:
            counts: This instance's counters, with a window of ``WINDOW_S`` seconds.
            state: The rules that blocks are added to.
            now: The clock for *counts*, in seconds.
            failures: Adds the failed logins on other hosts.
        """
        self._counts = counts
        self._failures = failures
        self._state = state
        self._now = now

    def is_locked_out(self, ip: str, user: str, *, max_failures: int) -> bool:
        """Return whether *user* is locked out at *ip*, counting only the failures on this instance.

        That is the case once the client has failed *max_failures* times as *user*, or has failed with that many
        different credentials.
        """
        keys = _make_counter_key(b"login ", ip), _make_user_key(ip, user)
        return any(self._counts.count(key, now=self._now()) >= max_failures for key in keys)

    async def check_lockout(self, ip: str, user: str, *, max_failures: int) -> bool:
        """Like ``is_locked_out``, including the failures on other hosts."""
        if self.is_locked_out(ip, user, max_failures=max_failures):
            return True
        return max(await self._failures.count(client_key(ip), user)) >= max_failures

    async def record_failed_login(
        self, ip: str, user: str, password_digest: bytes, *, max_failures: int, block: bool, password: str = ""
    ) -> bool:
        """Count a failed login, and return whether *user* is now locked out at this client.

        Args:
            password_digest: A keyed hash that identifies a repeated password.
            block: Whether to block a client that reaches the limit with different credentials.
            password: Needed for the cluster-wide counts, because *password_digest* differs between instances.
        """
        now, user_key = self._now(), _make_user_key(ip, user)
        self._counts.add(user_key, now=now)
        is_new_credential = self._counts.add(b"attempt " + password_digest + user_key, now=now) == 1
        failure_count = self._counts.add(_make_counter_key(b"login ", ip), now=now) if is_new_credential else 0
        cluster_counts = await self._failures.add(client_key(ip), user, password)
        failure_count = max(failure_count, cluster_counts.distinct)
        if failure_count >= max_failures and block:
            await self._block_client(ip, f"{failure_count} failed logins")
        return max(cluster_counts) >= max_failures or self.is_locked_out(ip, user, max_failures=max_failures)

    async def record_abuse(self, ip: str, *, block: bool) -> None:
        """Count a session closed for protocol abuse, and block the client once it reaches the limit."""
        count = self._counts.add(_make_counter_key(b"abuse ", ip), now=self._now())
        if count >= MAX_ABUSIVE_SESSIONS and block:
            await self._block_client(ip, f"{count} sessions with protocol abuse")

    async def _block_client(self, ip: str, reason: str) -> None:
        await self._state.add_block(ip, reason=reason, duration_s=WINDOW_S, automatic=True)


def is_abuse(final_reply: Reply, client: ConnectionInfo) -> bool:
    """Return whether a session's final reply indicates abuse that counts towards blocking the client.

    Sending data before the greeting or speaking HTTP does not count if the client is on this host or its LAN. Health
    probes do both, and their IP address (a Docker gateway, a Kubernetes node) is shared with real senders.
    """
    if final_reply in (codes.NOT_HTTP, codes.EARLY_TALKER):
        return client.remote_ip != client.local_ip and not is_internal(client.remote_ip)
    return final_reply == codes.TOO_MANY_ERRORS


def _make_user_key(ip: str, user: str) -> bytes:
    return _make_counter_key(b"user ", ip) + user.encode(errors="replace")


def _make_counter_key(prefix: bytes, ip: str) -> bytes:
    return prefix + client_key(ip)
