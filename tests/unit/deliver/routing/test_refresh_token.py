"""A process releases only its own lease on a refresh token."""

from __future__ import annotations

from datetime import timedelta

import pytest

from mtaq.config.smarthost import OAuth2Login
from mtaq.deliver.routing.refresh_token import RefreshToken
from mtaq.model.times import utc_now
from mtaq.rules.refresh_tokens import LEASE, RefreshTokenStore

LOGIN = OAuth2Login(user="ann@example.com", refresh_token="configured")


async def test_oauth_refresh_token_is_saved_after_failed_load_without_releasing_another_process_lock(tmp_path):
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


async def test_process_whose_oauth_refresh_lock_expired_does_not_release_next_holders_lock(tmp_path):
    now = utc_now()
    store = RefreshTokenStore(f"sqlite:///{tmp_path}/rules.db", lambda: now)
    async with RefreshToken(LOGIN, store, pytest.fail).lease():
        now += LEASE + timedelta(seconds=1)
        assert store.try_lease(LOGIN) is not None
    assert store.try_lease(LOGIN) is None


async def test_oauth_refresh_lock_is_released_by_its_holder(tmp_path):
    now = utc_now()
    store = RefreshTokenStore(f"sqlite:///{tmp_path}/rules.db", lambda: now)
    async with RefreshToken(LOGIN, store, pytest.fail).lease():
        assert store.try_lease(LOGIN) is None
    assert store.try_lease(LOGIN) is not None
