# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Build the EHLO reply and parse the ESMTP parameters of MAIL and RCPT.

``mtaq.protocols.smtp.server_session`` implements every extension advertised here. A malformed, unknown or repeated
parameter raises ``BadParameter``.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cache
from typing import Any, Final, Literal, NamedTuple

from mtaq.model.errors import RemoteProtocolError
from mtaq.model.reply import Reply, reply
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.dsn import RecipientDsn, decode_xtext, parse_envid, parse_notify, parse_orcpt, parse_ret
from mtaq.protocols.smtp.server_options import SessionOptions

#: Values of MAIL's BODY parameter (RFC 6152 §2, RFC 3030 §3), in lowercase as in the JSON.
Body = Literal["7bit", "8bitmime", "binarymime"]

_BODY_TYPES: Final[dict[bytes, Body]] = {b"7BIT": "7bit", b"8BITMIME": "8bitmime", b"BINARYMIME": "binarymime"}
# esmtp-param of RFC 5321 §4.1.2, its value widened to UTF-8 by RFC 6531 §3.3.
_match_parameter: Final = re.compile(rb"([A-Za-z0-9][A-Za-z0-9-]*)(?:=([!-<>-~\x80-\xff]+))?").fullmatch
_is_valid_size: Final = re.compile(rb"[0-9]{1,20}").fullmatch  # RFC 1870 §6.1


class BadParameter(RemoteProtocolError):
    """An invalid or unsupported ESMTP parameter. ``reply`` is always set."""

    reply: Reply


class MailParameters(NamedTuple):
    """The ESMTP parameters of a MAIL command; optional values are ``None`` if absent.

    Attributes:
        size_bytes: The declared SIZE (RFC 1870).
        body: BODY; defaults to ``7bit``.
        smtputf8: Whether SMTPUTF8 was given (RFC 6531 §3.4).
        ret: RET, ``FULL`` or ``HDRS`` (RFC 3461 §4.3).
        envid: The decoded ENVID (RFC 3461 §4.4).
        requiretls: Whether REQUIRETLS was given (RFC 8689 §2).
    """

    size_bytes: int | None = None
    body: Body = "7bit"
    smtputf8: bool = False
    ret: str | None = None
    envid: str | None = None
    requiretls: bool = False


_NO_PARAMETERS: Final = MailParameters()
_NO_DSN_PARAMETERS: Final = RecipientDsn()


@cache
def ehlo_reply(options: SessionOptions, *, secure: bool) -> Reply:
    """Return the reply to EHLO (RFC 5321 §4.1.1.1), which has no enhanced status code (RFC 2034 §4)."""
    keywords = [
        "PIPELINING",  # RFC 2920 §3
        f"SIZE {options.max_size_bytes}",  # RFC 1870 §3
        "8BITMIME",  # RFC 6152 §2
        "SMTPUTF8",  # RFC 6531 §3.1
        "CHUNKING",  # RFC 3030 §2
        "BINARYMIME",  # RFC 3030 §3
        "ENHANCEDSTATUSCODES",  # RFC 2034 §3
    ]
    if options.dsn:
        keywords.append("DSN")  # RFC 3461 §3
    if options.limits:
        # RFC 9422; MAILMAX is not announced, because messages in a session are not counted
        keywords.append(f"LIMITS RCPTMAX={options.max_recipients}")
    if options.offers_requiretls(secure):
        keywords.append("REQUIRETLS")  # RFC 8689 §2
    if options.offers_auth(secure):
        keywords.append(" ".join(("AUTH", *options.auth_mechanisms)))  # RFC 4954 §3
    if options.offers_starttls(secure):
        keywords.append("STARTTLS")  # RFC 3207 §2
    return reply(250, None, options.hostname, *keywords)


def parse_mail_parameters(text: bytes, options: SessionOptions, *, secure: bool) -> MailParameters:
    """Parse the parameters of MAIL.

    Raises:
        BadParameter: With 501 5.5.4 or 555 5.5.4 (RFC 5321 §4.1.1.11), or 530 5.7.0 for REQUIRETLS without TLS.
    """
    return MailParameters(**_parse(text, _MAIL_PARAMETERS, options, secure)) if text else _NO_PARAMETERS


def parse_rcpt_parameters(text: bytes, options: SessionOptions) -> RecipientDsn:
    """Parse the parameters of RCPT.

    Raises:
        BadParameter: With 501 5.5.4 or 555 5.5.4 (RFC 5321 §4.1.1.11).
    """
    return RecipientDsn(**_parse(text, _RCPT_PARAMETERS, options, secure=False)) if text else _NO_DSN_PARAMETERS


def _parse(text: bytes, definitions: dict[bytes, _Parameter], options: SessionOptions, secure: bool) -> dict[str, Any]:
    values = {}
    for keyword, value in _split_parameters(text).items():
        parameter = definitions.get(keyword)
        if parameter is None or not (parameter.is_offered is None or parameter.is_offered(options, secure)):
            raise BadParameter("unknown parameter", codes.UNKNOWN_PARAMETER)
        try:
            values[parameter.name] = parameter.parse(value)
        except ValueError as error:
            raise _make_syntax_error() from error
    values.pop("auth", None)  # RFC 4954 §5: no client is trusted to assert the original submitter
    if values.get("requiretls") and not secure:
        raise BadParameter("REQUIRETLS requires a TLS connection", codes.NEED_TLS)  # RFC 8689 §2
    return values


def _split_parameters(text: bytes) -> dict[bytes, bytes | None]:
    parameters: dict[bytes, bytes | None] = {}
    for token in text.split():
        match = _match_parameter(token)
        if match is None or (keyword := match[1].upper()) in parameters:
            raise _make_syntax_error()
        parameters[keyword] = match[2]
    return parameters


def _make_syntax_error() -> BadParameter:
    return BadParameter("malformed or repeated parameter", codes.BAD_PARAMETER)


def _parse_size(value: bytes | None) -> int:
    if value is None or not _is_valid_size(value):
        raise ValueError("SIZE must be 1 to 20 digits")
    return int(value)


def _parse_body(value: bytes | None) -> Body:
    body = _BODY_TYPES.get((value or b"").upper())
    if body is None:
        raise ValueError("unknown BODY type")
    return body


def _parse_flag(value: bytes | None) -> bool:
    if value is not None:
        raise ValueError("this parameter takes no value")
    return True


def _parse_auth(value: bytes | None) -> str:
    """Parse the AUTH parameter of MAIL: ``<>``, or an xtext-encoded mailbox (RFC 4954 §5)."""
    if not value:
        raise ValueError("AUTH requires a value")
    return "" if value == b"<>" else decode_xtext(value).decode("utf-8")


class _Parameter(NamedTuple):
    """The definition of a MAIL or RCPT parameter.

    Attributes:
        name: The field of ``MailParameters`` or ``RecipientDsn``.
        parse: Parses the value, or raises ``ValueError``.
        is_offered: Tests availability, given the options and TLS state; ``None`` means always available.
    """

    name: str
    parse: Callable[[bytes | None], object]
    is_offered: Callable[[SessionOptions, bool], bool] | None = None


def _offers_dsn(options: SessionOptions, _secure: bool) -> bool:
    return options.dsn


def _supports_requiretls(options: SessionOptions, _secure: bool) -> bool:
    return options.requiretls


_MAIL_PARAMETERS: Final = {
    b"SIZE": _Parameter("size_bytes", _parse_size),
    b"BODY": _Parameter("body", _parse_body),
    b"SMTPUTF8": _Parameter("smtputf8", _parse_flag),
    b"RET": _Parameter("ret", parse_ret, _offers_dsn),
    b"ENVID": _Parameter("envid", parse_envid, _offers_dsn),
    b"REQUIRETLS": _Parameter("requiretls", _parse_flag, _supports_requiretls),
    b"AUTH": _Parameter("auth", _parse_auth, SessionOptions.offers_auth),
}
_RCPT_PARAMETERS: Final = {
    b"NOTIFY": _Parameter("notify", parse_notify, _offers_dsn),
    b"ORCPT": _Parameter("orcpt", parse_orcpt, _offers_dsn),
}
