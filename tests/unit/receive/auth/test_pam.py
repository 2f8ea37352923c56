"""The PAM backend, without real system accounts."""

from __future__ import annotations

import pytest

from mtaq.model.login import AuthVerdict
from mtaq.receive.auth import pam
from mtaq.receive.auth.pam import PamBackend

IP = "192.0.2.1"


@pytest.fixture
async def listed():
    """A backend that allows two user names and a pattern."""
    backend = PamBackend(("root", "mailerq", "client*"))
    yield backend
    await backend.close()


@pytest.mark.parametrize(
    ("user", "passed_to_pam"),
    [("root", True), ("mailerq", True), ("client", True), ("client-7", True), ("Client-7", False), ("xclient", False),
     ("mailerq2", False), ("toor", False), ("*", False)],
)  # fmt: skip
async def test_only_listed_users_are_passed_to_pam(listed, monkeypatch, user, passed_to_pam):
    seen = []
    monkeypatch.setattr(pam, "authenticate", lambda *login: seen.append(login) or 0)
    verdict = await listed.check(user, "secret", IP)
    assert verdict is (AuthVerdict.ACCEPTED if passed_to_pam else AuthVerdict.REFUSED)
    assert seen == ([(user, "secret", IP)] if passed_to_pam else [])


@pytest.mark.parametrize("status", [6, 7, 10, 11, 12, 13, 27])
async def test_wrong_password_or_unusable_account_is_rejected(listed, monkeypatch, status):
    monkeypatch.setattr(pam, "authenticate", lambda *_: status)
    assert await listed.check("root", "secret", IP) is AuthVerdict.REFUSED


@pytest.mark.parametrize("status", [1, 4, 8, 9, 19, 26, 28])
async def test_pam_system_error_raises_os_error(listed, monkeypatch, status):
    monkeypatch.setattr(pam, "authenticate", lambda *_: status)
    with pytest.raises(OSError, match="PAM: ") as caught:
        await listed.check("root", "secret", IP)
    assert "secret" not in str(caught.value)
