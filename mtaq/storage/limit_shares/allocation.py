"""Divides a pool's permits fairly. Every instance calculates the same result from the same record."""

from __future__ import annotations

from collections.abc import Mapping

from mtaq.storage.limit_shares.records import Holder


def allocate(permits: int, holders: Mapping[str, Holder], *, floor: int = 0) -> dict[str, int]:
    """Divide a pool's permits among the instances that hold a share, and return the number for each.

    Permits are handed out in four rounds, until none are left:

    1. Enough for one message per holder, starting with the holder that has waited longest.
    2. Up to *floor* for each holder.
    3. Equal shares, up to each holder's ``need``.
    4. Up to each holder's ``home`` share.
    """
    targets = dict.fromkeys(sorted(holders), 0)
    for instance in sorted(targets, key=lambda instance: holders[instance].turn_at):
        if holders[instance].step <= permits - sum(targets.values()):
            targets[instance] = holders[instance].step
    one_permit_each = dict.fromkeys(holders, 1)
    step_sizes = {instance: max(holder.step, 1) for instance, holder in holders.items()}
    _raise_targets_evenly(targets, dict.fromkeys(holders, floor), one_permit_each, permits)
    _raise_targets_evenly(targets, {instance: holder.need for instance, holder in holders.items()}, step_sizes, permits)
    _raise_targets_evenly(
        targets, {instance: holder.home for instance, holder in holders.items()}, one_permit_each, permits
    )
    return targets


def _raise_targets_evenly(
    targets: dict[str, int], goals: Mapping[str, int], step_sizes: Mapping[str, int], permits: int
) -> None:
    """Distribute the remaining permits, raising the smallest allocations first.

    *targets* holds each instance's allocation and is updated in place. An allocation grows in multiples of the
    instance's step, up to its goal. *permits* is the maximum total.
    """

    def targets_at_level(level: int) -> dict[str, int]:
        return {
            instance: max(target, goals[instance] if goals[instance] <= level else level - level % step_sizes[instance])
            for instance, target in targets.items()
        }

    if sum(targets.values()) >= permits:
        return
    low, high = 0, max(goals.values(), default=0)
    if sum(targets_at_level(high).values()) <= permits:
        low = high
    while low < high:
        middle = (low + high + 1) // 2
        low, high = (middle, high) if sum(targets_at_level(middle).values()) <= permits else (low, middle - 1)
    targets.update(targets_at_level(low))
    for instance in targets:
        shortfall = min(goals[instance] - targets[instance], step_sizes[instance])
        if 0 < shortfall <= permits - sum(targets.values()):
            targets[instance] += shortfall
