"""The cache of successful logins."""

from __future__ import annotations

from mtaq.receive.auth.recent import LoginCache


def test_full_login_cache_evicts_oldest_entry():
    recent = LoginCache(ttl_s=60, max_entries=2)
    keys = [recent.make_key(f"user{n}", "x", "ip") for n in range(3)]
    for key in keys:
        recent.add(key, now_s=0)
    assert [recent.contains(key, now_s=1) for key in keys] == [False, True, True]


def test_login_cache_keys_differ_between_caches_and_do_not_collide():
    one, other = (LoginCache(ttl_s=60, max_entries=2) for _ in range(2))
    assert one.make_key("ada", "secret", "ip") != other.make_key("ada", "secret", "ip")
    assert one.make_key("ada", "secret", "ip") == one.make_key("ada", "secret", "ip")
    assert one.make_key("a", "bc", "") != one.make_key("ab", "c", "")
