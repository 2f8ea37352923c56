"""Parsing and masking of ``smtp-auth`` backends."""

from __future__ import annotations

import pytest

from mtaq.config.logins import (
    ExecAuthConfig,
    FileAuthConfig,
    HardcodedAuthConfig,
    HttpAuthConfig,
    LdapAuthConfig,
    RadiusAuthConfig,
    SystemAuthConfig,
    mask_auth_backends,
    parse_auth_backends,
)

SECRETS = "hardcoded://ada:hunter2,bob:hun%40ter2 radius://mtaq:hunter2@r.example https://h.example/x?key=hunter2"


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        ("hardcoded://ada:secret", HardcodedAuthConfig((("ada", "secret"),))),
        ("hardcoded://ada@a.test:x,b%2Cc:%3A%40%20%25", HardcodedAuthConfig((("ada@a.test", "x"), ("b,c", ":@ %")))),
        ("hardcoded://j%C3%BCrgen:p+q", HardcodedAuthConfig((("jürgen", "p+q"),))),
        ("ldap://dir.example/dc=x", LdapAuthConfig("dir.example", 389, False, "dc=x")),
        ("ldaps://[2001:db8::1]:1636/ou=a%20b,dc=x", LdapAuthConfig("2001:db8::1", 1636, True, "ou=a b,dc=x")),
        ("radius://mtaq:s%40c%2Fd@r.example", RadiusAuthConfig("mtaq", "s@c/d", "r.example", 1812)),
        ("radius://mtaq:s@192.0.2.1:1645", RadiusAuthConfig("mtaq", "s", "192.0.2.1", 1645)),
        ("users://root,mailerq,client*", SystemAuthConfig(("root", "mailerq", "client*"))),
        ("http://h.example/login?x=1", HttpAuthConfig("http://h.example/login?x=1")),
        ("https://h.example", HttpAuthConfig("https://h.example")),
        ("file:///etc/mtaq/users", FileAuthConfig("/etc/mtaq/users")),
        ("file:///etc/a%20b", FileAuthConfig("/etc/a b")),
        ("exec:///usr/local/bin/login", ExecAuthConfig("/usr/local/bin/login")),
    ],
)  # fmt: skip
def test_each_backend_url_is_parsed(text, wanted):
    assert parse_auth_backends(text) == (wanted,)


def test_multiple_backends_keep_their_order():
    assert parse_auth_backends("file:///a  exec:///b file:///c") == (
        FileAuthConfig("/a"),
        ExecAuthConfig("/b"),
        FileAuthConfig("/c"),
    )
    assert parse_auth_backends("") == ()


@pytest.mark.parametrize(
    "text",
    [
        "hardcoded://", "hardcoded://ada", "hardcoded://ada:", "hardcoded://:x", "hardcoded://a:x,",
        "hardcoded://a:b:c",
        "hardcoded://ada:x,ada:y", "hardcoded://ada:%zz", "hardcoded://ada:%00", "hardcoded://ada:%0a",
        "hardcoded://ada:%ff", "ldap://h", "ldap://h/", "ldap://h/people", "ldap:///dc=x", "ldap://u:p@h/dc=x",
        "ldap://h:0/dc=x", "ldap://h:99999/dc=x", "ldap://h:x/dc=x", "ldap://[::1/dc=x", "ldap://h/dc=x?uid",
        "radius://h", "radius://mtaq@h", "radius://:s@h", "radius://mtaq:@h", "radius://mtaq:s@", "radius://mtaq:s@h/x",
        "radius://mtaq:a@b@h", "radius://mtaq:a/b@h", "users://", "users://,", "http://", "http:///x",
        "http://u:p@h/", "http://h/#x", "http://hé/", "file://etc/users", "file:///", "file:///x/", "exec://x",
        "ftp://h/", "/etc/mtaq/users", "hardcoded", "FILE:///x", "file:///x,file:///y x",
    ],
)  # fmt: skip
def test_invalid_backend_error_says_what_is_expected(text):
    with pytest.raises(ValueError, match="expected"):
        parse_auth_backends(text)


@pytest.mark.parametrize(
    "text",
    ["hunter2", "hardcoded://a:hunter2,", "hardcoded://a:hunter2%zz", "radius://x:hunter2/@h", "http://a:hunter2@h/",
     "ldap://a:hunter2@h/dc=x", "ldap://h:hunter2/dc=x", "hardcoded://a:b:hunter2", "x://hunter2"],
)  # fmt: skip
def test_invalid_smtp_auth_error_does_not_echo_value(text):
    """It might contain a password."""
    with pytest.raises(ValueError, match="expected") as caught:
        parse_auth_backends(text)
    assert "hunter2" not in str(caught.value)


def test_error_identifies_invalid_backend_by_position():
    with pytest.raises(ValueError, match="backend 2 of 2") as caught:
        parse_auth_backends("hardcoded://ada:hunter2 radius://mtaq:hunter2")
    assert "hunter2" not in str(caught.value)


def test_passwords_secrets_and_query_strings_in_smtp_auth_are_masked():
    assert (
        mask_auth_backends(SECRETS) == "hardcoded://ada:***,bob:*** radius://mtaq:***@r.example https://h.example/x?***"
    )
    assert mask_auth_backends("ldap://d.example:389/dc=x file:///etc/x") == "ldap://d.example:389/dc=x file:///etc/x"


@pytest.mark.parametrize("text", ["hunter2", "http://ada:hunter2@h/", "radius://x:a@hunter2@h", "x://hunter2"])
def test_unparsable_smtp_auth_value_is_masked(text):
    assert "hunter2" not in mask_auth_backends(text)


def test_auth_backend_repr_does_not_contain_secrets():
    assert "hunter2" not in repr(parse_auth_backends(SECRETS.rpartition(" ")[0]))
