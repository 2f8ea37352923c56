"""Parsing of message check names and spam filter addresses."""

from __future__ import annotations

import pytest

from mtaq.config import load
from mtaq.config.message_checks import auth_results, checks, parse_rejecting_checks, parse_service_url
from mtaq.config.render import render_effective


def test_smtp_check_names_are_normalized_and_deduplicated() -> None:
    assert checks("spam, SPF ,dmarc,spf") == ("spf", "dmarc", "spam")
    assert checks("") == ()
    assert parse_rejecting_checks("spam,spf") == ("spf", "spam")
    assert auth_results("nonlocal,local") == ("local", "nonlocal")


@pytest.mark.parametrize(("parser", "text"), [(checks, "rbl"), (parse_rejecting_checks, "dkim"), (auth_results, "all")])
def test_unknown_check_name_is_rejected(parser, text):
    with pytest.raises(ValueError, match="is not valid; expected"):
        parser(text)


@pytest.mark.parametrize("text", ["http://localhost:11333", "https://[::1]:443/rspamd", "http://user:pw@host"])
def test_trailing_slash_in_filter_url_is_ignored(text: str) -> None:
    assert parse_service_url(text) == text
    assert parse_service_url(text + "/") == text


@pytest.mark.parametrize(
    "text", ["localhost:11333", "ftp://host", "http://", "http://h:0", "http://h:x", "http://h/?a", "http://h/#a",
             "http://h o", "http://hé", "http://h\t", "http://[::1"]
)  # fmt: skip
def test_invalid_filter_url_error_does_not_echo_value(text: str) -> None:
    with pytest.raises(ValueError, match=r"^invalid URL; expected http\(s\)://host:port$"):
        parse_service_url(text)


def test_filter_password_is_masked() -> None:
    settings = load(path="/dev/null", environ={}, overrides=["--rspamd-address=http://user:secret@host:11333"])
    output = render_effective(settings)
    assert "user:secret" not in output
    assert "http://user:***@host:11333" in output
