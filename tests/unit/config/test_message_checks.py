"""How checks and spam filters are named."""

from __future__ import annotations

import pytest

from mtaq.config import load
from mtaq.config.message_checks import auth_results, checks, parse_rejecting_checks, parse_service_url
from mtaq.config.render import render_effective


def test_lists_of_words() -> None:
    """Words in any order and case, each once; the order is that of `checks[]`."""
    assert checks("spam, SPF ,dmarc,spf") == ("spf", "dmarc", "spam")
    assert checks("") == ()
    assert parse_rejecting_checks("spam,spf") == ("spf", "spam")
    assert auth_results("nonlocal,local") == ("local", "nonlocal")


@pytest.mark.parametrize(("parser", "text"), [(checks, "rbl"), (parse_rejecting_checks, "dkim"), (auth_results, "all")])
def test_other_words(parser, text):
    """They are mistakes."""
    with pytest.raises(ValueError, match="is not valid; expected"):
        parser(text)


@pytest.mark.parametrize("text", ["http://localhost:11333", "https://[::1]:443/rspamd", "http://user:pw@host"])
def test_addresses_of_filters(text: str) -> None:
    """A slash at the end does not matter."""
    assert parse_service_url(text) == text
    assert parse_service_url(text + "/") == text


@pytest.mark.parametrize(
    "text", ["localhost:11333", "ftp://host", "http://", "http://h:0", "http://h:x", "http://h/?a", "http://h/#a",
             "http://h o", "http://hé", "http://h\t", "http://[::1"]
)  # fmt: skip
def test_what_is_no_address(text: str) -> None:
    """It is a mistake, and never repeated."""
    with pytest.raises(ValueError, match=r"^invalid URL; expected http\(s\)://host:port$"):
        parse_service_url(text)


def test_its_password_is_not_shown() -> None:
    """What stands before the host is masked."""
    settings = load(path="/dev/null", environ={}, overrides=["--rspamd-address=http://user:secret@host:11333"])
    shown = render_effective(settings)
    assert "user:secret" not in shown
    assert "http://user:***@host:11333" in shown
