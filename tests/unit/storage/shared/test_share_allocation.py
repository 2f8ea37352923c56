"""How a limit's permits are divided, without a database."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.storage.limit_shares.allocation import allocate
from mtaq.storage.limit_shares.limit import connection_limit, rate_limit
from mtaq.storage.limit_shares.records import Holder, Roster


@pytest.mark.parametrize("instances", [1, 2, 3, 5, 7])
@pytest.mark.parametrize("permits", [1, 3, 20, 119, 121, 10**9])
def test_default_shares_of_instances_add_up_to_cluster_connection_limit(instances, permits):
    roster = Roster({str(number): 0 for number in range(instances)})
    for site in range(20):
        limit = connection_limit(b"site %d" % site, permits)
        homes = [limit.permits_in(roster.assigned_to(instance)) for instance in roster.partitions]
        assert sum(homes) == permits
        assert instances == 7 or max(homes) - min(homes) <= 1


@pytest.mark.parametrize(("amount", "burst", "permits"), [(60, 1, 60), (0.5, 1, 1), (2.5, 1, 3), (10, 50, 59)])
def test_splitting_a_rate_limit_into_permits_preserves_its_average_rate(amount, burst, permits):
    limit = rate_limit(b"rate", amount, 61.0, burst)
    assert limit.permits == permits
    assert limit.permits / limit.window_s == pytest.approx(amount / 61.0)


@pytest.mark.parametrize(
    ("permits", "holders", "expected"),
    [
        (20, [Holder(need=20, step=1, home=7), Holder(home=7), Holder(home=6)], [20, 0, 0]),
        (20, [Holder(need=20, step=1), Holder(need=20, step=1), Holder(need=2)], [9, 9, 2]),
        (20, [Holder(home=7), Holder(home=7), Holder(home=6)], [7, 7, 6]),
        (1, [Holder(need=1, step=1, turn_at=9), Holder(need=1, step=1, turn_at=5), Holder(need=1)], [0, 1, 0]),
        (100, [Holder(need=100, step=20)] * 3, [40, 40, 20]),
        (100, [Holder(need=100, step=1, turn_at=9), Holder(need=100, step=100, turn_at=5)], [0, 100]),
    ],
    ids=["one busy", "fair", "idle", "turns", "whole messages", "oversized message"],
)
def test_cluster_limit_is_divided_between_instances_by_demand_and_default_share(permits, holders, expected):
    assert list(allocate(permits, dict(zip("abc", holders, strict=False))).values()) == expected


COUNTS = st.integers(0, 50)


@given(COUNTS, st.lists(st.builds(Holder, need=COUNTS, home=COUNTS, step=COUNTS), min_size=1, max_size=4), COUNTS)
def test_shares_allocated_to_instances_never_exceed_cluster_limit(permits, holders, floor):
    targets = allocate(permits, dict(zip("abcd", holders, strict=False)), floor=floor)
    assert min(targets.values()) >= 0
    assert sum(targets.values()) <= permits
