"""A process releases only its own lease on a refresh token."""

from __future__ import annotations

from datetime import timedelta

import pytest

from mtaq.config.smarthost import OAuth2Login
from mtaq.deliver.routing.refresh_token import RefreshToken
from mtaq.model.times import utc_now
from mtaq.state.refresh_tokens import LEASE, RefreshTokenStore

LOGIN = OAuth2Login(user="ann@example.com", refresh_token="configured")


async def test_failed_load_saves_token_but_keeps_another_process_lease(tmp_path):
    now = utc_now()
    store = RefreshTokenStore(f"sqlite:///{tmp_path}/later/rules.db", lambda: now)
    token = RefreshToken(LOGIN, store, pytest.fail)
    async with token.lease():
        (tmp_path / "later").mkdir()
        assert store.try_lease(LOGIN) is not None
        token.replace("rotated")
    assert store.try_lease(LOGIN) is None
    now += LEASE + timedelta(seconds=1)
    assert store.try_lease(LOGIN).token == "rotated"


async def test_expired_lease_does_not_release_its_successor(tmp_path):
    now = utc_now()
    store = RefreshTokenStore(f"sqlite:///{tmp_path}/rules.db", lambda: now)
    async with RefreshToken(LOGIN, store, pytest.fail).lease():
        now += LEASE + timedelta(seconds=1)
        assert store.try_lease(LOGIN) is not None
    assert store.try_lease(LOGIN) is None


async def test_own_lease_is_released(tmp_path):
    now = utc_now()
    store = RefreshTokenStore(f"sqlite:///{tmp_path}/rules.db", lambda: now)
    async with RefreshToken(LOGIN, store, pytest.fail).lease():
        assert store.try_lease(LOGIN) is None
    assert store.try_lease(LOGIN) is not None
