"""Parsers for hook targets (``python://``, ``exec://``, ``http(s)://``) and built-in pipeline steps.

Only syntax is checked; ``mtaq.hooks`` loads and runs them. Parsers raise ``ValueError`` without echoing the value,
which may contain a password.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal, get_args
from urllib.parse import unquote, urlsplit

from mtaq.config.values import choice, parse_fractional_seconds, split_list

#: RFC 5321 §4.5.3.2.2: clients wait five minutes for the reply to MAIL, and as long for RCPT.
MAX_TIMEOUT_S = 300

SanitizeLevel = Literal["strict", "basic", "relaxed"]

_parse_level: Callable[[str], SanitizeLevel] = choice(*get_args(SanitizeLevel))
_EXPECTED_HOOK = "expected python://module:object, exec:///path or http(s)://host/path"
_EXPECTED_STEP = f"{_EXPECTED_HOOK}, sanitize-html, sanitize-html=strict|basic|relaxed or parse-full"


@dataclass(frozen=True, slots=True)
class PythonTarget:
    """A ``python://module:object`` hook.

    Attributes:
        module: The dotted module name.
        name: The dotted path of the object within the module.
    """

    module: str
    name: str

    @property
    def label(self) -> str:
        """The name used in logs and metrics."""
        return f"python://{self.module}:{self.name}"


@dataclass(frozen=True, slots=True)
class ExecTarget:
    """An ``exec:///path`` hook; *path* is absolute."""

    path: str

    @property
    def label(self) -> str:
        """The name used in logs and metrics."""
        return f"exec://{self.path}"


@dataclass(frozen=True, slots=True)
class HttpTarget:
    """An ``http(s)://`` hook. *url* may contain a password and must not be printed."""

    url: str = field(repr=False)

    @property
    def label(self) -> str:
        """The name used in logs and metrics, with secrets masked."""
        return mask_hooks(self.url)


@dataclass(frozen=True, slots=True)
class SanitizeHtml:
    """The built-in step that removes active content from HTML."""

    level: SanitizeLevel

    @property
    def label(self) -> str:
        """The name used in logs and metrics."""
        return f"sanitize-html={self.level}"


@dataclass(frozen=True, slots=True)
class ParseFull:
    """The built-in pipeline step that adds bodies and attachment metadata to a message's ``extracted`` property."""

    @property
    def label(self) -> str:
        """The name used in logs and metrics."""
        return "parse-full"


HookTarget = PythonTarget | ExecTarget | HttpTarget
Step = HookTarget | SanitizeHtml | ParseFull


def parse_hook(text: str) -> HookTarget:
    """Parse a hook URL."""
    scheme, slashes, after_scheme = text.partition("://")
    if not slashes or scheme not in _PARSERS:
        raise ValueError(f"not a hook URL; {_EXPECTED_HOOK}")
    return _PARSERS[scheme](text, after_scheme)


def parse_pipeline(text: str) -> tuple[Step, ...]:
    """Parse comma-separated pipeline steps. A literal comma is written ``%2C``."""
    return tuple(_parse_step(item) for item in split_list(text, ","))


def _parse_step(text: str) -> Step:
    name, equals, level = (part.strip() for part in text.partition("="))
    if name == "sanitize-html":
        return SanitizeHtml(_parse_level(level) if equals else "basic")
    if text == "parse-full":
        return ParseFull()
    try:
        return parse_hook(text)
    except ValueError as error:
        raise ValueError(str(error).replace(_EXPECTED_HOOK, _EXPECTED_STEP)) from None


def _parse_python(_text: str, after_scheme: str) -> PythonTarget:
    module, colon, name = after_scheme.partition(":")
    if not colon or not all(part.isidentifier() for part in (*module.split("."), *name.split("."))):
        raise ValueError("invalid module or object name; expected python://module:object")
    return PythonTarget(module, name)


def _parse_exec(text: str, after_scheme: str) -> ExecTarget:
    path = unquote(after_scheme, errors="surrogateescape")
    if (
        not after_scheme.startswith("/")
        or after_scheme.endswith("/")
        or re.search("[?#]", after_scheme)
        or not path.isprintable()
    ):
        raise ValueError("invalid program path; expected exec:///path (encode % as %25, ? as %3F, # as %23)")
    return ExecTarget(path)


def _parse_http(text: str, _after_scheme: str) -> HttpTarget:
    try:
        parts = urlsplit(text)
        is_valid = bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or not re.fullmatch(r"[!-~]+", text) or "#" in text:
        raise ValueError("invalid or non-ASCII URL; expected http(s)://user:password@host:port/path (encode @ as %40)")
    return HttpTarget(text)


_PARSERS: dict[str, Callable[[str, str], HookTarget]] = {
    "python": _parse_python,
    "exec": _parse_exec,
    "http": _parse_http,
    "https": _parse_http,
}


def parse_hook_timeout(text: str) -> float:
    """Parse a hook timeout, which must not be longer than SMTP clients wait for a reply."""
    timeout_s = parse_fractional_seconds(text)
    if timeout_s > MAX_TIMEOUT_S:
        raise ValueError(
            f"{text!r} is longer than SMTP clients wait for a reply; expected at most {MAX_TIMEOUT_S} seconds"
        )
    return timeout_s


def mask_hooks(text: str) -> str:
    """Mask passwords and query strings in a list of hooks or steps. Unrecognized items are masked entirely."""
    return ",".join(_mask_hook(item) for item in split_list(text, ","))


def _mask_hook(text: str) -> str:
    if re.fullmatch(r"(python|exec)://[^@?]*|[a-z-]+(=[a-z]*)?", text):
        return text
    scheme, slashes, after_scheme = text.partition("://")
    if not slashes or scheme not in ("http", "https"):
        return "***"
    base, question_mark, _ = after_scheme.partition("?")
    credentials, at_sign, location = base.rpartition("@")
    user, colon, _ = credentials.partition(":")
    return f"{scheme}://{user}{colon and ':***'}{at_sign}{location}{question_mark and '?***'}"
