"""The ``hardcoded://`` backend: users and passwords in the configuration file."""

from __future__ import annotations

import asyncio

import pytest

from mtaq.model.login import AuthVerdict
from mtaq.protocols.smtp.scram import make_fake_keys
from mtaq.receive.auth import hardcoded
from mtaq.receive.auth.hardcoded import HardcodedBackend

SECRET = b"shared with the session"


@pytest.mark.parametrize(
    ("user", "password", "accepted"),
    [("ada", "secret", True), ("ada", "Secret", False), ("ada", "secret ", False), ("bob", "x,y:z", True),
     ("Ada", "secret", False), ("eve", "secret", False), ("eve", "", False)],
)  # fmt: skip
async def test_accepts_only_exact_user_and_password(user, password, accepted):
    backend = HardcodedBackend({"ada": "secret", "bob": "x,y:z"}, scram_secret=SECRET)
    assert (await backend.check(user, password, "192.0.2.1") is AuthVerdict.ACCEPTED) is accepted


async def test_scram_user_names_are_normalized_with_saslprep():
    backend = HardcodedBackend({"\u2168": "x", "bad": "\u0007", "\u0007": "x"}, scram_secret=SECRET)
    assert await backend.scram_keys("IX") is not None
    assert await backend.scram_keys("bad") is None
    assert await backend.scram_keys("\u0007") is None


async def test_scram_salt_does_not_reveal_whether_user_exists():
    backend, other = (HardcodedBackend({"ada": password}, scram_secret=SECRET) for password in ("secret", "other"))
    keys, others = await backend.scram_keys("ada"), await other.scram_keys("ada")
    fake = make_fake_keys("ada", secret=SECRET)
    assert keys is not None
    assert others is not None
    assert keys.salt == others.salt == fake.salt
    assert keys.iterations == fake.iterations
    assert len({keys.stored_key, others.stored_key, fake.stored_key}) == 3


async def test_first_scram_lookup_derives_keys_for_all_users(monkeypatch):
    """Timing therefore does not reveal whether a user exists."""
    derived = []

    def derive_keys(password, *, salt):
        derived.append(password)
        return make_fake_keys(password, secret=salt)

    monkeypatch.setattr(hardcoded, "derive_keys", derive_keys)
    backend = HardcodedBackend({"ada": "secret", "bob": "x"}, scram_secret=SECRET)
    assert await backend.scram_keys("eve") is None
    assert derived == ["secret", "x"]
    assert await backend.scram_keys("bob") is not None
    assert len(derived) == 2


async def test_scram_key_derivation_survives_cancelled_caller():
    backend = HardcodedBackend({"ada": "secret"}, scram_secret=SECRET)
    task = asyncio.create_task(backend.scram_keys("ada"))
    await asyncio.sleep(0)
    task.cancel()
    assert await backend.scram_keys("ada") is not None


def test_name_and_repr_do_not_contain_credentials():
    backend = HardcodedBackend({"ada": "secret"}, scram_secret=SECRET)
    assert backend.name == "hardcoded://"
    assert "secret" not in repr(backend)
