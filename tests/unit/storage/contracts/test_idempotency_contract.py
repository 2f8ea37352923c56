"""Idempotency keys, on a single host and in a cluster."""

import asyncio

import pytest

KEYS = [b"%032d" % number for number in range(10)]


@pytest.fixture
async def stores(new_process):
    return [(await new_process().start_delivery()).idempotency_keys for _ in range(3)]


async def test_first_claimant_owns_idempotency_key_across_restarts(new_process):
    process = new_process()
    keys = (await process.start_delivery()).idempotency_keys
    assert [await keys.claim(KEYS[0], owner, ttl_s=1000) for owner in ("a", "b", "a")] == ["a", "a", "a"]
    assert await keys.claim(KEYS[1], "b", ttl_s=1000) == "b"
    await process.stack.aclose()
    keys = (await new_process().start_delivery()).idempotency_keys
    assert await keys.claim(KEYS[0], "b", ttl_s=1000) == "a"


async def test_concurrent_claims_of_an_idempotency_key_have_one_winner(stores):
    claims = [
        (store, key, f"id:é\0 {number} {copy}")
        for number, store in enumerate(stores)
        for key in (KEYS if number % 2 else KEYS[::-1])
        for copy in range(2)
    ]
    owners = await asyncio.gather(*(store.claim(key, owner, ttl_s=1000) for store, key, owner in claims))
    winners = [(key, owner) for (_, key, owner), actual in zip(claims, owners, strict=True) if owner == actual]
    assert sorted(key for key, _ in winners) == KEYS
    assert owners == [dict(winners)[key] for _, key, _ in claims]


async def test_idempotency_key_can_be_reclaimed_only_after_its_original_ttl(stores):
    await stores[0].claim(KEYS[0], "a", ttl_s=0)
    assert await stores[1].claim(KEYS[0], "b", ttl_s=1000) == "b"
    assert [await stores[2].claim(KEYS[0], "c", ttl_s=ttl_s) for ttl_s in (0, 1000)] == ["b", "b"]


async def test_only_owner_can_release_an_idempotency_key(stores):
    await stores[0].claim(KEYS[0], "a", ttl_s=1000)
    await stores[1].release(KEYS[0], "b")
    assert await stores[2].claim(KEYS[0], "c", ttl_s=1000) == "a"
    await stores[1].release(KEYS[0], "a")
    assert await stores[2].claim(KEYS[0], "c", ttl_s=1000) == "c"
