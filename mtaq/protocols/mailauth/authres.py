"""Format and parse the Authentication-Results header (RFC 8601).

Values are untrusted (HELO names, addresses, signatures), so they are quoted where necessary and control characters are
removed. Parsing is strict and skips comments. ``mtaq.protocols.mailauth.authres_forged`` removes forged headers.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from mtaq.protocols.mailauth.from_field import to_a_label_domain
from mtaq.protocols.mailauth.verdict import Verdict
from mtaq.protocols.mime.headers import unfold
from mtaq.protocols.mime.words import decode_header_bytes

#: RFC 5322 §2.1.1: lines should stay within 78 characters, and must within 998 octets.
LINE_LENGTH = 78
#: A value of this size fits on one unfoldable line, with its name and quotes.
MAX_VALUE_BYTES = 450
#: Longer headers are not parsed.
MAX_FIELD_BYTES = 65_536

_TOKEN = re.compile(r"[^\x00- \x7f()<>@,;:\\\"/\[\]?=]+")  # RFC 2045 §5.1, with UTF-8 (RFC 6532 §3.2)
_ADDRESS = re.compile(r"[^\x00- \x7f()<>@,;:\\\"\[\]]*@[^\x00- \x7f()<>@,;:\\\"/\[\]?=]+")
_KEYWORD_PATTERN = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9-]*[A-Za-z0-9])?")
_PROPERTY = re.compile(rf"{_KEYWORD_PATTERN.pattern}\.[A-Za-z0-9](?:[A-Za-z0-9_-]*[A-Za-z0-9])?")
_WHITESPACE_OR_CONTROL = re.compile(r"[\x00-\x20\x7f-\x9f\u2028\u2029]+")

_LEXER_PATTERN = re.compile(
    r"""(?P<blank>[ \t\r\n]++)
    |(?P<quoted>"(?:[^"\\]|\\.)*+")
    |(?P<run>[^\x00- \x7f()<>,;:\\"\[\]=.]++)
    |(?P<special>[;=.])
    |(?P<comment>\()""",
    re.VERBOSE | re.DOTALL,
)
_COMMENT_MARK = re.compile(r"\\.|[()]", re.DOTALL)
_QUOTED_PAIR_PATTERN = re.compile(r"\\(.)", re.DOTALL)


class AuthresSyntaxError(ValueError):
    """The header violates the grammar of RFC 8601 §2.2."""


@dataclass(frozen=True, slots=True)
class AuthenticationResults:
    """A parsed Authentication-Results header.

    Attributes:
        authserv_id: The host that performed the checks.
        version: The format version; ``None`` means 1.
        verdicts: The results, with lowercase method, result and property names.
    """

    authserv_id: str
    version: str | None = None
    verdicts: tuple[Verdict, ...] = ()


def format_authres(authserv_id: str, verdicts: Sequence[Verdict], *, utf8: bool = False) -> bytes:
    """Return the complete, folded header, including its final CRLF.

    In values, each run of whitespace or control characters becomes one space. Values are truncated to
    ``MAX_VALUE_BYTES``.

    Args:
        authserv_id: Our authentication service identifier.
        verdicts: The results; an empty sequence is written as ``none``.
        utf8: Whether the headers may contain UTF-8 (RFC 6532). Otherwise domains become A-labels, and other non-ASCII
            characters become question marks.

    Raises:
        ValueError: A method, result or property name is not a keyword. These must never come from untrusted input.
    """
    lines = [f"Authentication-Results: {_format_value(authserv_id, utf8)};"]
    for verdict in verdicts:
        lines += _fold(_format_resinfo(verdict, utf8))
        lines[-1] += ";"
    if not verdicts:
        lines.append(" none;")
    return ("\r\n".join(lines).removesuffix(";") + "\r\n").encode()


def _format_resinfo(verdict: Verdict, utf8: bool) -> list[str]:
    """Format one check result as tokens. The header may be folded between any two tokens."""
    words = [f"{_validate_keyword(verdict.method)}={_validate_keyword(verdict.result)}"]
    if verdict.reason:
        reason = f"reason={_format_value(verdict.reason, utf8, always_quoted=True)}"
        words += [reason] if len(reason) < LINE_LENGTH else reason.split(" ")
    for name, value in verdict.properties:
        if not _PROPERTY.fullmatch(name):
            raise ValueError(f"{name!r} is not a valid property name")
        words.append(f"{name}={_format_value(value, utf8)}")
    return words


def _validate_keyword(text: str) -> str:
    if not _KEYWORD_PATTERN.fullmatch(text):
        raise ValueError(f"{text!r} is not a valid keyword")
    return text


def _format_value(text: str, utf8: bool, *, always_quoted: bool = False) -> str:
    """Format *text* as a ``pvalue`` (RFC 8601 §2.2), quoting it unless it is a token or an address."""
    text = (
        _WHITESPACE_OR_CONTROL.sub(" ", text)
        .strip(" ")
        .encode("utf-8", "replace")[:MAX_VALUE_BYTES]
        .decode("utf-8", "ignore")
    )
    if not utf8 and not text.isascii():
        text = _to_ascii(text)
    if not always_quoted and (_TOKEN.fullmatch(text) or _ADDRESS.fullmatch(text)):
        return text
    escaped_text = text.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped_text}"'


def _to_ascii(text: str) -> str:
    local_part, at_sign, domain = text.rpartition("@")
    return f"{local_part}{at_sign}{to_a_label_domain(domain) or domain}".encode("ascii", "replace").decode("ascii")


def _fold(words: Sequence[str]) -> list[str]:
    """Wrap *words* into continuation lines, leaving room for a trailing semicolon."""
    lines = [""]
    for word in words:
        if lines[-1] and len(lines[-1]) + 1 + len(word) >= LINE_LENGTH:
            lines.append("")
        lines[-1] += f" {word}"
    return lines


class _Token(NamedTuple):
    kind: str
    text: str
    after_space: bool  # preceded by whitespace or a comment


def parse_authres(value: bytes) -> AuthenticationResults:
    """Parse a header *value*, which may be folded.

    Pairs that are not properties, such as ``version=TLSv1.2``, are skipped. Addresses may use RFC 5321 syntax.

    Raises:
        AuthresSyntaxError: The value is malformed.
    """
    if len(value) > MAX_FIELD_BYTES:
        raise AuthresSyntaxError("too long")
    return _Parser(list(_tokenize(decode_header_bytes(unfold(value))))).parse()


def _tokenize(text: str) -> Iterator[_Token]:
    position, after_space = 0, False
    while position < len(text):
        match = _LEXER_PATTERN.match(text, position)
        if match is None:
            raise AuthresSyntaxError(f"unexpected {text[position]!r}")
        position, kind = match.end(), match.lastgroup or ""
        if kind == "comment":
            position = skip_comment(text, position)
        if kind in ("comment", "blank"):
            after_space = True
        else:
            yield _Token(kind, match[0], after_space)
            after_space = False


def skip_comment(text: str, position: int) -> int:
    """Return the end offset of the comment whose opening parenthesis precedes *position*.

    Raises:
        AuthresSyntaxError: The comment is not closed.
    """
    depth = 1
    for match in _COMMENT_MARK.finditer(text, position):
        depth += {"(": 1, ")": -1}.get(match[0], 0)
        if depth == 0:
            return match.end()
    raise AuthresSyntaxError("unterminated comment")


class _Parser:
    """A parser for the grammar of RFC 8601 §2.2."""

    def __init__(self, tokens: Sequence[_Token]) -> None:
        self._tokens = tokens
        self._position = 0

    def parse(self) -> AuthenticationResults:
        """Parse the whole header."""
        authserv_id = self._parse_value("the authserv-id", allowed_kinds=("run", "."))
        version = self._next_token().text if self._next_token_is("run") else None
        if version is not None and not (version.isascii() and version.isdigit()):
            raise AuthresSyntaxError("the version is not a number")
        self._expect(";")
        if self._next_token_is("run", "none") and self._position + 1 == len(self._tokens):
            return AuthenticationResults(authserv_id, version)
        verdicts = [self._parse_resinfo()]
        while self._position < len(self._tokens):
            self._expect(";")
            verdicts.append(self._parse_resinfo())
        return AuthenticationResults(authserv_id, version, tuple(verdicts))

    def _parse_resinfo(self) -> Verdict:
        method, _, _ = self._parse_name().partition("/")  # ignore the method version; only 1 exists
        result = self._parse_value("a result", allowed_kinds=("run",)).lower()
        if not _KEYWORD_PATTERN.fullmatch(method) or not _KEYWORD_PATTERN.fullmatch(result):
            raise AuthresSyntaxError("invalid method or result")
        reason: str | None = None
        properties: list[tuple[str, str]] = []
        while self._position < len(self._tokens) and not self._next_token_is("special", ";"):
            name = self._parse_name()
            value = self._parse_value(name)
            if name == "reason" and reason is None and not properties:
                reason = value
            elif _PROPERTY.fullmatch(name):
                properties.append((name, value))
        return Verdict(method, result, reason, tuple(properties))

    def _parse_name(self) -> str:
        """Parse a name and its equals sign; return the name in lowercase."""
        name = ""
        while self._next_token_is("run") or self._next_token_is("special", "."):
            name += self._next_token().text
        self._expect("=")
        if not name:
            raise AuthresSyntaxError("a method or property name is missing")
        return name.lower()

    def _parse_value(self, description: str, *, allowed_kinds: tuple[str, ...] = ("run", ".", "=")) -> str:
        """Parse a value, which is a quoted-string or a run of tokens whose kinds are in *allowed_kinds*."""
        parts: list[str] = []
        if self._next_token_is("quoted"):
            text = unquote(self._next_token().text)
            if not self._next_is_adjacent() or not self._tokens[self._position].text.startswith("@"):
                return text
            parts.append(text)
        while self._position < len(self._tokens) and (not parts or self._next_is_adjacent()):
            kind, text, _ = self._tokens[self._position]
            if (text if kind == "special" else kind) not in allowed_kinds:
                break
            parts.append(text)
            self._position += 1
        if not parts:
            raise AuthresSyntaxError(f"the value of {description} is missing")
        return "".join(parts)

    def _next_is_adjacent(self) -> bool:
        return self._position < len(self._tokens) and not self._tokens[self._position].after_space

    def _next_token_is(self, kind: str, text: str | None = None) -> bool:
        if self._position == len(self._tokens):
            return False
        token = self._tokens[self._position]
        return token.kind == kind and (text is None or token.text.lower() == text)

    def _next_token(self) -> _Token:
        self._position += 1
        return self._tokens[self._position - 1]

    def _expect(self, character: str) -> None:
        if not self._next_token_is("special", character):
            raise AuthresSyntaxError(f"{character!r} is missing")
        self._position += 1


def unquote(text: str) -> str:
    """Return the content of a quoted-string (RFC 5322 §3.2.4)."""
    return _QUOTED_PAIR_PATTERN.sub(r"\1", text[1:-1])
