"""The EHLO reply and the parameters of MAIL and RCPT."""

from __future__ import annotations

import contextlib
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.smtp.dsn import RecipientDsn
from mtaq.protocols.smtp.extensions import (
    BadParameter,
    MailParameters,
    ehlo_reply,
    parse_mail_parameters,
    parse_rcpt_parameters,
)
from tests.support.dialog import DEFAULT_OPTIONS

pytestmark = pytest.mark.compiled

PLAIN = replace(DEFAULT_OPTIONS, max_size_bytes=5)
ALL = replace(PLAIN, auth_mechanisms=("PLAIN", "LOGIN"), dsn=True, requiretls=True, limits=True)


def test_ehlo_lists_hostname_and_default_extensions() -> None:
    answer = ehlo_reply(PLAIN, secure=True)
    assert answer.status is None
    assert answer.lines == (
        *("mx.test", "PIPELINING", "SIZE 5", "8BITMIME", "SMTPUTF8", "CHUNKING", "BINARYMIME", "ENHANCEDSTATUSCODES"),
    )


def test_starttls_is_advertised_before_tls_and_auth_only_after() -> None:
    clear, secure = (ehlo_reply(ALL, secure=secure).lines[8:] for secure in (False, True))
    assert clear == ("DSN", "LIMITS RCPTMAX=100", "STARTTLS")
    assert secure == ("DSN", "LIMITS RCPTMAX=100", "REQUIRETLS", "AUTH PLAIN LOGIN")


@pytest.mark.parametrize(
    ("text", "parameters"),
    [
        (b"", MailParameters()),
        (b"SIZE=0", MailParameters(size_bytes=0)),
        (b"size=12  Body=8bitmime", MailParameters(size_bytes=12, body="8bitmime")),
        (b"BODY=BINARYMIME SMTPUTF8", MailParameters(body="binarymime", smtputf8=True)),
        (b"ret=hdrs ENVID=QQ+2B314159", MailParameters(ret="HDRS", envid="QQ+314159")),
        (b"REQUIRETLS RET=FULL", MailParameters(ret="FULL", requiretls=True)),
        (b"AUTH=<>", MailParameters()),
        (b"AUTH=e+3Dmc2@example.com SIZE=1", MailParameters(size_bytes=1)),
    ],
)
def test_mail_parameters_are_parsed_in_any_case_and_order(text: bytes, parameters: MailParameters) -> None:
    assert parse_mail_parameters(text, ALL, secure=True) == parameters


@pytest.mark.parametrize(
    "text",
    [
        *(b"SIZE", b"SIZE=", b"SIZE=-1", b"SIZE=1x", b"BODY", b"BODY=x", b"SMTPUTF8=1", b"=1"),
        *(b"SIZE=1 SIZE=1", b"SIZE=1=2", b"-A=1", b"SIZE=" + b"1" * 21),
        *(b"RET", b"RET=BODY", b"ENVID", b"ENVID=+0A", b"RET=FULL RET=FULL", b"REQUIRETLS=YES"),
        *(b"AUTH", b"AUTH=+", b"AUTH=+FF"),
    ],
)
def test_malformed_or_repeated_mail_parameter_gets_501(text: bytes) -> None:
    assert refusal(text) == (501, "5.5.4")


@pytest.mark.parametrize("text", [b"FOO", b"FOO=bar", b"SIZE=1 FOO", b"MT-PRIORITY=3", b"NOTIFY=NEVER"])
def test_unknown_mail_parameter_gets_555(text: bytes) -> None:
    assert refusal(text) == (555, "5.5.4")


@pytest.mark.parametrize("text", [b"RET=FULL", b"ENVID=x", b"REQUIRETLS", b"AUTH=<>", b"RET=nonsense"])
def test_parameter_of_unadvertised_extension_gets_555(text: bytes) -> None:
    with pytest.raises(BadParameter) as caught:
        parse_mail_parameters(text, PLAIN, secure=True)
    assert caught.value.reply.code == 555


def test_auth_parameter_without_tls_gets_555() -> None:
    with pytest.raises(BadParameter) as caught:
        parse_mail_parameters(b"AUTH=<>", ALL, secure=False)
    assert caught.value.reply.code == 555


def test_requiretls_without_tls_gets_530() -> None:
    with pytest.raises(BadParameter) as caught:
        parse_mail_parameters(b"REQUIRETLS", ALL, secure=False)
    assert (caught.value.reply.code, caught.value.reply.status) == (530, "5.7.0")


def test_rcpt_dsn_parameters_are_accepted_only_if_dsn_is_advertised() -> None:
    text = b"ORCPT=rfc822;Bob@b.test NOTIFY=success,delay"
    assert parse_rcpt_parameters(text, ALL) == RecipientDsn(("SUCCESS", "DELAY"), "rfc822;Bob@b.test")
    assert parse_rcpt_parameters(b"", ALL) == RecipientDsn(None, None)
    for options, code in ((PLAIN, 555), (ALL, 501)):
        with pytest.raises(BadParameter) as caught:
            parse_rcpt_parameters(b"NOTIFY=NEVER NOTIFY=NEVER" if options is ALL else text, options)
        assert caught.value.reply.code == code


def refusal(text: bytes) -> tuple[int, str | None]:
    with pytest.raises(BadParameter) as caught:
        parse_mail_parameters(text, ALL, secure=True)
    return caught.value.reply.code, caught.value.reply.status


_WORDS = [b"RET=", b"ENVID=", b"NOTIFY=", b"ORCPT=", b"AUTH=", b"REQUIRETLS", b"utf-8;", b"+4", b"\\x{", b"}", b" "]


@given(st.one_of(st.binary(max_size=60), st.lists(st.sampled_from(_WORDS) | st.binary(max_size=3)).map(b"".join)))
def test_arbitrary_parameters_parse_or_raise_bad_parameter(text: bytes) -> None:
    with contextlib.suppress(BadParameter):
        parse_mail_parameters(text, ALL, secure=True)
    with contextlib.suppress(BadParameter):
        parse_rcpt_parameters(text, ALL)
