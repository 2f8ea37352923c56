"""Backend order, limits and caching for ``smtp-auth``."""

from __future__ import annotations

import asyncio

import pytest

from mtaq.model.login import AuthVerdict
from mtaq.protocols.smtp.scram import derive_keys
from mtaq.receive.auth.authenticator import CACHE_TTL_S, Authenticator, is_well_formed
from mtaq.receive.auth.hardcoded import HardcodedBackend
from tests.unit.receive.auth.fakes import Scripted

ACCEPTED, REFUSED, UNAVAILABLE = AuthVerdict.ACCEPTED, AuthVerdict.REFUSED, AuthVerdict.UNAVAILABLE
IP = "192.0.2.1"


class Clock:
    """A manually advanced clock."""

    def __init__(self) -> None:
        self.now_s = 1000.0

    def __call__(self) -> float:
        return self.now_s


def make_authenticator(*backends, clock=None, timeout_s=10.0):
    """Return an authenticator for *backends* and the list of backend errors that it reports."""
    errors: list[tuple[str, str]] = []
    authenticator = Authenticator(
        backends, clock=clock or Clock(), on_unavailable=lambda *what: errors.append(what), timeout_s=timeout_s
    )
    return authenticator, errors


@pytest.mark.parametrize(
    ("answers", "verdict", "asked"),
    [
        ([ACCEPTED, REFUSED], ACCEPTED, 1),
        ([REFUSED, ACCEPTED], ACCEPTED, 2),
        ([OSError("down"), ACCEPTED], ACCEPTED, 2),
        ([REFUSED, REFUSED], REFUSED, 2),
        ([OSError("down"), REFUSED], UNAVAILABLE, 2),
        ([REFUSED, OSError("down")], UNAVAILABLE, 2),
        ([UNAVAILABLE, REFUSED], UNAVAILABLE, 2),
        ([], REFUSED, 0),
    ],
)
async def test_first_accepting_backend_wins(answers, verdict, asked):
    """If none accepts and one is unavailable, the verdict is "unavailable"."""
    backends = [Scripted(answer) for answer in answers]
    authenticator, _ = make_authenticator(*backends)
    assert await authenticator.check("ada", "secret", client_ip=IP) is verdict
    assert sum(len(backend.asked) for backend in backends) == asked


async def test_backend_errors_are_reported_without_leaking_password():
    authenticator, errors = make_authenticator(
        Scripted(OSError("down")), Scripted(RuntimeError("secret")), Scripted(TimeoutError())
    )
    assert await authenticator.check("ada", "secret", client_ip=IP) is UNAVAILABLE
    assert errors == [
        ("scripted://", "down"),
        ("scripted://", "internal error: RuntimeError"),
        ("scripted://", "timed out"),
    ]


async def test_hanging_backend_times_out_and_next_is_tried():
    authenticator, errors = make_authenticator(Scripted(None), Scripted(ACCEPTED), timeout_s=0.01)
    assert await authenticator.check("ada", "secret", client_ip=IP) is ACCEPTED
    assert errors == [("scripted://", "timed out")]


async def test_backend_concurrency_is_limited():
    backend = Scripted(ACCEPTED, max_concurrency=3)
    authenticator, _ = make_authenticator(backend)
    verdicts = await asyncio.gather(*(authenticator.check(f"user{n}", "x", client_ip=IP) for n in range(20)))
    assert set(verdicts) == {ACCEPTED}
    assert backend.most_asked == 3


async def test_timeout_waiting_for_busy_auth_backend_is_a_temporary_failure():
    backend = Scripted(None, max_concurrency=1)
    authenticator, _ = make_authenticator(backend, timeout_s=0.01)
    verdicts = await asyncio.gather(*(authenticator.check(f"user{n}", "x", client_ip=IP) for n in range(5)))
    assert set(verdicts) == {UNAVAILABLE}
    assert backend.most_asked == 1


async def test_successful_login_is_cached_for_a_minute():
    clock, backend = Clock(), Scripted(ACCEPTED)
    authenticator, _ = make_authenticator(backend, clock=clock)
    for user, password, ip in [("ada", "x", IP), ("ada", "x", IP), ("adax", "", IP), ("ad", "ax", IP),
                               ("ada", "y", IP), ("ada", "x", "192.0.2.2")]:  # fmt: skip
        await authenticator.check(user, password, client_ip=ip)
    assert backend.asked == [("ada", "x", IP), ("ad", "ax", IP), ("ada", "y", IP), ("ada", "x", "192.0.2.2")]
    clock.now_s += CACHE_TTL_S - 1
    await authenticator.check("ada", "x", client_ip=IP)
    assert len(backend.asked) == 4
    clock.now_s += 1
    await authenticator.check("ada", "x", client_ip=IP)
    assert len(backend.asked) == 5


@pytest.mark.parametrize("answer", [REFUSED, OSError("down")])
async def test_rejections_and_errors_are_not_cached(answer):
    backend = Scripted(answer)
    authenticator, _ = make_authenticator(backend)
    for _ in range(2):
        await authenticator.check("ada", "x", client_ip=IP)
    assert len(backend.asked) == 2


@pytest.mark.parametrize(
    ("user", "password"),
    [("", "x"), ("ada", ""), ("ada\0", "x"), ("ada", "x\0"), ("a\nda", "x"), ("ada", "x\r"), ("a" * 256, "x"),
     ("é" * 128, "x"), ("ada", "x" * 1025), ("ada", "\ud800"), ("\udcff", "x")],
)  # fmt: skip
async def test_malformed_credentials_are_rejected_before_reaching_backends(user, password):
    backend = Scripted(ACCEPTED)
    authenticator, _ = make_authenticator(backend)
    assert await authenticator.check(user, password, client_ip=IP) is REFUSED
    assert backend.asked == []


def test_maximum_length_user_and_password_pass_validation():
    assert is_well_formed("a" * 255, "ü" * 512)


async def test_scram_is_offered_only_if_every_backend_supports_it():
    """Otherwise users of the other backends could not authenticate."""
    known, other = HardcodedBackend({"ada": "secret"}, scram_secret=b""), Scripted(ACCEPTED)
    assert make_authenticator(known, HardcodedBackend({"bob": "x"}, scram_secret=b""))[0].supports_scram
    assert not make_authenticator(known, other)[0].supports_scram
    assert not make_authenticator(other)[0].supports_scram
    assert not make_authenticator()[0].supports_scram


async def test_scram_keys_are_stable_and_absent_for_unknown_users():
    authenticator, _ = make_authenticator(
        HardcodedBackend({"bob": "x"}, scram_secret=b""), HardcodedBackend({"ada": "secret"}, scram_secret=b"")
    )
    keys = await authenticator.scram_keys("ada")
    assert keys is not None
    assert keys == derive_keys("secret", salt=keys.salt)
    assert await authenticator.scram_keys("ada") == keys
    assert await authenticator.scram_keys("eve") is None


async def test_close_closes_every_backend():
    backends = [Scripted(ACCEPTED), Scripted(REFUSED)]
    await make_authenticator(*backends)[0].close()
    assert [backend.closed for backend in backends] == [True, True]


async def test_cancelled_check_releases_backend_slot():
    backend = Scripted(None, max_concurrency=1)
    authenticator, _ = make_authenticator(backend)
    waiting = asyncio.create_task(authenticator.check("ada", "x", client_ip=IP))
    while not backend.asked:
        await asyncio.sleep(0)
    waiting.cancel()
    await asyncio.gather(waiting, return_exceptions=True)
    backend.answer = ACCEPTED
    assert await authenticator.check("bob", "x", client_ip=IP) is ACCEPTED
