"""Divide the remaining sender quota among the hosts, for use while they cannot reach the database."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from mtaq.broker.quotas import DAY_MINUTES, HOUR_MINUTES, NO_USAGE, Quota, QuotaUsage

#: A host that has not reported for this long may be cut off and using its share.
SILENT_AFTER_S = 5.0
#: A host that has not reported for this long is presumed dead, and loses its share.
GONE_AFTER_S = 600.0


class UsageSnapshot(NamedTuple):
    """An account's usage as the database last reported it.

    Attributes:
        total: The usage of all hosts.
        uploaded: The part of *total* that is also in this host's local counts.
        minute: When it was read, in minutes since 1970.
    """

    total: QuotaUsage = NO_USAGE
    uploaded: QuotaUsage = NO_USAGE
    minute: int = 0

    def at(self, minute: int) -> UsageSnapshot:
        """Return the snapshot as of a later minute.

        Its hourly usage expires after an hour, and its daily usage after a day.
        """
        is_within_hour, is_within_day = minute - self.minute <= HOUR_MINUTES, minute - self.minute <= DAY_MINUTES
        total, uploaded = (
            QuotaUsage(hour * is_within_hour, day * is_within_day) for hour, day in (self.total, self.uploaded)
        )
        return UsageSnapshot(total, uploaded, self.minute)


class HostCounts(NamedTuple):
    """The number of hosts that have a share, including this one, and how many have stopped reporting."""

    total: int = 1
    silent: int = 0


def count_hosts(peer_ages_s: Iterable[float], *, connected_s: float, outage_s: float) -> HostCounts:
    """Count the hosts that have a quota share and the silent ones, based on the age of their last reports.

    Args:
        connected_s: The time since this process's last outage. A host that has not reported since then may have usage
            to upload.
        outage_s: The length of that outage, which does not count towards the age of the other hosts' reports.
    """
    gone_after_s = GONE_AFTER_S + (outage_s if connected_s < GONE_AFTER_S else 0.0)
    ages_s = [age_s for age_s in peer_ages_s if age_s < gone_after_s]
    return HostCounts(1 + len(ages_s), sum(age_s > min(SILENT_AFTER_S, connected_s) for age_s in ages_s))


def reserve_for_silent_hosts(quota: Quota, snapshot: UsageSnapshot, hosts: HostCounts) -> QuotaUsage:
    """Return the part of *quota* that a connected host must leave for hosts that have stopped reporting.

    *snapshot* was taken before they stopped.
    """
    return QuotaUsage(
        hosts.silent * (max(0, quota.per_hour - snapshot.total.hour) // hosts.total),
        hosts.silent * (max(0, quota.per_day - snapshot.total.day) // hosts.total),
    )


def reserve_for_other_hosts(quota: Quota, snapshot: UsageSnapshot, hosts: HostCounts) -> QuotaUsage:
    """Return how much of the quota a host must leave for the other hosts while it cannot reach the database."""

    def reserve(limit: int, used: int, uploaded: int) -> int:
        share = max(0, limit - used) // hosts.total
        return max(limit - share, used) - uploaded

    return QuotaUsage(
        reserve(quota.per_hour, snapshot.total.hour, snapshot.uploaded.hour),
        reserve(quota.per_day, snapshot.total.day, snapshot.uploaded.day),
    )
