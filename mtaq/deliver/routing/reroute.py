"""Pass a message to the host that has its source IP.

Rerouting works like parking, but with no delay and another host's queue as the destination, so it is not a delivery
attempt and is just as crash-safe. The first host sends the message to the owner of the randomly chosen IP, which
preserves a pool's weights. From then on, a host tries all of its own IPs before it passes the message on, and never
passes it to a host that has already seen it. Mail therefore cannot loop.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from datetime import datetime

from mtaq.deliver.attempt_result import AttemptResult
from mtaq.deliver.category import is_ip_blocked
from mtaq.deliver.connector import is_source_unusable
from mtaq.deliver.routing.hosts import ClusterHosts
from mtaq.model.amqp_headers import (
    BLOCKED_HEADER,
    PARK,
    PARKED_UNTIL_HEADER,
    REROUTE,
    SEEN_HEADER,
    SOURCE_HEADER,
    UNRECORDED_HEADER,
    VISITED_HEADER,
    HeaderDict,
    Headers,
)
from mtaq.model.parking import ParkingState, Postponed, parse_parking_headers
from mtaq.model.queue_message import URGENT_PRIORITY, host_queue, urgent_queue

#: Mail without an owner waits for a quarter of its age, within these bounds. A returning owner releases it earlier.
MIN_WAIT_S, MAX_WAIT_S = 15.0, 600.0


@dataclass(slots=True, kw_only=True)
class Rerouted(Postponed):
    """No attempt was made, and the message should go to the queue of another host.

    Attributes:
        host: The number of that host.
        visited: The hosts that must not get the message again, including that one.
        was_blocked: Whether the site has rejected one of their IPs.
    """

    host: int
    visited: frozenset[int]
    was_blocked: bool

    def choose_queue(self, outbox: str, priority: int) -> str:
        """Return the name of the other host's queue for the given message priority."""
        queue = host_queue(outbox, self.host)
        return urgent_queue(queue) if priority >= URGENT_PRIORITY else queue

    def build_headers(self, headers: Headers, *, now: datetime, seen_at: datetime, is_recorded: bool) -> HeaderDict:
        """Return the AMQP headers for the rerouted copy of a message, given its original headers.

        Args:
            seen_at: When delivery first saw the message, which decides its expiry and which cancellations apply.
            is_recorded: Whether the history already has the message.
        """
        kept = PARK.keep_headers(headers)  # added when the copy is published, so not journaled
        rerouted_headers = {name: value for name, value in REROUTE.keep_headers(headers).items() if name not in kept}
        if parse_parking_headers(headers) is None:
            rerouted_headers |= PARKED_UNTIL_HEADER.write(now) | SEEN_HEADER.write(seen_at)
        return {
            **rerouted_headers,
            **self.headers,
            **SOURCE_HEADER.write(self.source or ""),
            **VISITED_HEADER.write(",".join(map(str, sorted(self.visited)))),
            **BLOCKED_HEADER.write(self.was_blocked),
            **UNRECORDED_HEADER.write(not is_recorded),
        }


class SourceSearch:
    """Decides, for each of a message's source IPs in turn, which host should send from it.

    Args:
        retry_s: The longest wait if the site has rejected an IP on another host, since a rejection may soon clear.

    Attributes:
        must_reroute_now: Whether the first source IP chosen belongs to another host, so that no other may be tried.
    """

    def __init__(
        self,
        hosts: ClusterHosts,
        parking_state: ParkingState | None,
        *,
        site: str,
        retry_s: float,
        now: datetime,
        rng: random.Random,
    ) -> None:
        self._hosts = hosts
        self._visited_hosts = frozenset() if parking_state is None else parking_state.visited_hosts
        self._was_blocked = parking_state is not None and parking_state.was_blocked
        self._age_s = 0.0 if parking_state is None else (now - parking_state.seen_at).total_seconds()
        self._site = site
        self._retry_s = retry_s
        self._rng = rng
        self.must_reroute_now = False
        self._has_tried_here = False
        self._next_host: tuple[str, int] | None = None
        self._unavailable_ips: list[str] = []
        self._ips_tried_elsewhere: list[str] = []

    async def should_try_here(self, source: str) -> bool:
        """Return whether the source IP belongs to this host or has never belonged to any host."""
        if not self._hosts.is_local(source):
            owners = await self._hosts.find_owners(source)
            if candidates := sorted(owners - self._visited_hosts):
                host = self._rng.choice(candidates)
                self.must_reroute_now = not self._visited_hosts and not self._has_tried_here
                self._next_host = self._next_host or (source, host)
                return False
            if owners:
                self._ips_tried_elsewhere.append(source)
                return False
            if self.wait_if_owned(source):
                return False
        self._has_tried_here = True
        return True

    def wait_if_owned(self, source: str) -> bool:
        """Return whether mail should wait for a source IP that no host can currently use.

        Mail waits if the IP has ever belonged to a host; the IP is then recorded as unavailable.
        """
        is_owned = self._hosts.has_had_owner(source)
        if is_owned:
            self._unavailable_ips.append(source)
        return is_owned

    def finish(self, failures: list[AttemptResult], postponements: list[Postponed]) -> Rerouted | None:
        """Reroute the message if another host has an IP that has not been tried, or decide how long it should wait.

        *postponements* is updated in place to account for the other hosts' IPs.
        """
        if self._next_host is not None:
            source, host = self._next_host
            visited, was_blocked = self._visited_hosts | {host}, False
            if not self.must_reroute_now:
                visited |= {self._hosts.number}
                was_blocked = self._was_blocked or any(map(is_ip_blocked, failures))
            return Rerouted(0.0, "source-ip", source=source, host=host, visited=visited, was_blocked=was_blocked)
        if self._was_blocked:
            for postponement in postponements:
                postponement.wait_s = min(postponement.wait_s, self._retry_s)
        if self._unavailable_ips and all(map(is_source_unusable, failures)):
            postponements.append(self._postpone(self._unavailable_ips[0]))
            for source in self._unavailable_ips:
                self._hosts.mark_waiting(source)
        elif self._unavailable_ips:  # the site was contacted, which is an attempt, but another IP may yet succeed
            failures[:] = [replace(failure, final=False) for failure in failures]
        elif self._ips_tried_elsewhere and not postponements and all(failure.state == "bind" for failure in failures):
            postponements.append(self._postpone(self._ips_tried_elsewhere[0]))  # parking clears the visited hosts
        return None

    def _postpone(self, source: str) -> Postponed:
        wait_s = min(max(self._age_s / 4, MIN_WAIT_S), MAX_WAIT_S) * self._rng.uniform(1.0, 1.2)
        return Postponed(wait_s, "source-ip", site=self._site, source=source)
