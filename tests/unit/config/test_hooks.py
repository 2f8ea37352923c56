"""Parsing of ``smtp-hook`` and ``smtp-pipeline``."""

from __future__ import annotations

import os

import pytest

from mtaq.config import ConfigErrors, Settings, hooks, load
from mtaq.config.hooks import ExecTarget, HttpTarget, ParseFull, PythonTarget, SanitizeHtml
from mtaq.config.render import render_effective


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("python://shop.mail:decide", PythonTarget("shop.mail", "decide")),
        ("python://hook:Rules.strict", PythonTarget("hook", "Rules.strict")),
        ("exec:///usr/local/bin/decide", ExecTarget("/usr/local/bin/decide")),
        ("exec:///opt/with%20blank%2Cand%25", ExecTarget("/opt/with blank,and%")),
        ("http://127.0.0.1:8080/hook", HttpTarget("http://127.0.0.1:8080/hook")),
        ("https://user:p%40ss@[::1]/hook?key=1", HttpTarget("https://user:p%40ss@[::1]/hook?key=1")),
        ("https://host", HttpTarget("https://host")),
    ],
)
def test_hook_targets_are_valid_in_both_smtp_hook_and_smtp_pipeline(text, value):
    assert hooks.parse_hook(text) == value
    assert hooks.parse_pipeline(text) == (value,)


def test_smtp_pipeline_setting_keeps_order_and_repeated_steps():
    assert hooks.parse_pipeline("") == ()
    assert hooks.parse_pipeline("sanitize-html, parse-full ,sanitize-html=strict,exec:///a,sanitize-html") == (
        SanitizeHtml("basic"),
        ParseFull(),
        SanitizeHtml("strict"),
        ExecTarget("/a"),
        SanitizeHtml("basic"),
    )


@pytest.mark.parametrize(
    "text",
    [
        "",
        "hunter2",
        "sanitize-html",
        "ftp://hunter2/",
        "python://hunter2",
        "python://:hunter2",
        "python://hunter2:",
        "python://a..hunter2:b",
        "python://hunter2:f()",
        "python://hunter2/x:f",
        "exec://hunter2",
        "exec://hunter2/x",
        "exec:///",
        "exec:///hunter2/",
        "exec:///hunter2?x",
        "exec:///hunter2#x",
        "exec:///hunter2%00",
        "exec:///hunter2%0A",
        "exec:/hunter2",
        "http://",
        "http://:80/hunter2",
        "http://u:hunter2@host:0/",
        "http://u:hunter2@host:port/",
        "http://u:hunter2@host:99999/",
        "http://u:hunter2@[::1/",
        "http://u:hunter2@host/a b",
        "http://u:hunter2@host/ä",
        "http://u:hunter2@host/#x",
        "http:hunter2",
    ],
)
def test_invalid_hook_error_does_not_echo_value(text):
    with pytest.raises(ValueError, match="expected") as caught:
        hooks.parse_hook(text)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    "text", ["sanitize-html=", "sanitize-html=all", "parse-full=1", "hunter2", "exec:///a,hunter2"]
)
def test_invalid_pipeline_step_error_does_not_echo_value(text):
    with pytest.raises(ValueError, match="expected") as caught:
        hooks.parse_pipeline(text)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("text", "masked"),
    [
        ("http://user:hunter2@host/hook", "http://user:***@host/hook"),
        ("https://user:hun@ter2@host/hook", "https://user:***@host/hook"),
        ("http://token@host/", "http://token@host/"),
        ("https://host/hook?key=hunter2", "https://host/hook?***"),
        ("https://u:hunter2@host/a?b=c@d:hunter2", "https://u:***@host/a?***"),
        ("sanitize-html=basic, http://u:hunter2@host/", "sanitize-html=basic,http://u:***@host/"),
        ("python://a.b:c,exec:///d/e,parse-full", "python://a.b:c,exec:///d/e,parse-full"),
        ("user:hunter2@host", "***"),
        ("HTTP://user:hunter2@host", "***"),
    ],
)
def test_passwords_and_query_strings_in_hook_urls_are_masked(text, masked):
    assert hooks.mask_hooks(text) == masked


def test_hook_url_repr_does_not_contain_password():
    service = hooks.parse_hook("http://user:hunter2@host/hook?key=hunter2")
    assert "hunter2" not in repr(service)
    assert service.label == "http://user:***@host/hook?***"


def loaded(*overrides: str) -> Settings:
    """Load the defaults with command-line overrides."""
    return load(path=os.devnull, environ={}, overrides=[f"--{override}" for override in overrides])


@pytest.mark.parametrize(("text", "value"), [("10", 10), ("0.5", 0.5), ("5m", 300)])
def test_hook_timeout_accepts_fractions_and_units(text, value):
    assert hooks.parse_hook_timeout(text) == value


@pytest.mark.parametrize("text", ["0", "301", "6m", "-1", "", "x"])
def test_hook_timeout_must_be_positive_and_at_most_five_minutes(text):
    """See RFC 5321 §4.5.3.2."""
    with pytest.raises(ValueError, match="expected"):
        hooks.parse_hook_timeout(text)


def test_hook_and_pipeline_can_be_set_per_port():
    settings = loaded(
        "smtp-port=25,587", "smtp-hook@587=python://a:b", "smtp-pipeline=parse-full", "smtp-hook-timeout=2"
    )
    assert settings.receive(25).smtp_hook is None
    assert settings.receive(587).smtp_hook == PythonTarget("a", "b")
    assert settings.receive(587).smtp_pipeline == settings.receive(25).smtp_pipeline == (ParseFull(),)
    assert settings.receive(587).smtp_hook_timeout == 2


def test_config_show_masks_hook_secrets():
    secret = "http://user:hunter2@host/?key=hunter3"
    masked = render_effective(loaded(f"smtp-hook={secret}", f"smtp-pipeline=parse-full,{secret}"))
    assert "hunter" not in masked
    assert "smtp-pipeline: parse-full,http://user:***@host/?***" in masked


@pytest.mark.parametrize("key", ["smtp-hook", "smtp-pipeline", "smtp-hook@25"])
def test_missing_or_non_executable_program_is_a_config_error(key, tmp_path):
    program = tmp_path / "program"
    for prepare in (lambda: None, program.mkdir, lambda: (program.rmdir(), program.write_text("#!/bin/sh\n"))):
        prepare()
        with pytest.raises(ConfigErrors, match=r"cannot be run.*; expected a program"):
            loaded(f"{key}=exec://{program}")
    program.chmod(0o755)
    assert loaded(f"{key}=exec://{program}")


def test_hook_program_of_disabled_port_need_not_exist():
    assert loaded("smtp-port=25,26", "smtp-hook@26=exec:///nothing/there", "smtp-enabled@26=false")
