"""Divide the remaining sender quota among the hosts, for use while they cannot reach the database.

A host cannot know what the others accepted after it last read the usage. The shares therefore add up to only half of
the remainder, and a charge in the database may use that half only once every process has seen the charge.
"""

from __future__ import annotations

from typing import NamedTuple

from mtaq.storage.quotas.local import DAY_MINUTES, HOUR_MINUTES, NO_USAGE, Quota, QuotaUsage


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


def reserve_for_shares(quota: Quota, confirmed: QuotaUsage = NO_USAGE) -> QuotaUsage:
    """Return the most that all hosts together may accept without the database, if all know the *confirmed* usage."""
    return QuotaUsage(max(0, quota.per_hour - confirmed.hour) // 2, max(0, quota.per_day - confirmed.day) // 2)


def reserve_for_other_hosts(quota: Quota, snapshot: UsageSnapshot, host_count: int) -> QuotaUsage:
    """Return how much of the quota a host must leave for the other hosts while it cannot reach the database.

    The rest is the limit for its local counts. These include earlier outages, because a host that got a new share
    each time it reconnected could use up the shares of hosts that are still cut off.
    """
    total, uploaded = snapshot.total, snapshot.uploaded
    shares = reserve_for_shares(quota, QuotaUsage(total.hour - uploaded.hour, total.day - uploaded.day))
    return QuotaUsage(quota.per_hour - shares.hour // host_count, quota.per_day - shares.day // host_count)
