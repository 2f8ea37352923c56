"""Programs that may use the API of the web console, each by its token."""

from __future__ import annotations

import hashlib
import re
import secrets
from collections.abc import Iterable
from dataclasses import dataclass

from mtaq.config.values import choice
from mtaq.state.entry import Entry, Kind, Row, digest, typed
from mtaq.state.values import parse_word

SCOPES = ("view", "send", "inject", "operate", "admin")
"""What a token may be for: read; send mail; route it too; change entries and queues; tokens and keys as well."""

_PREFIX = "mtaq_"
_SHA256 = re.compile("[0-9a-f]{64}")


def _parse_digest(text: str) -> str:
    """Read the digest of a token."""
    if not _SHA256.fullmatch(text.lower()):
        raise ValueError("expected the SHA-256 digest of a token, 64 hexadecimal digits")
    return text.lower()


@dataclass(frozen=True, slots=True, kw_only=True)
class ApiToken(Entry):
    """A program that may use the API. The token itself is nowhere kept: its 256 bits of chance need no slow hash."""

    name: str = typed("", "NAME", parse_word, "what people call the program")
    scopes: tuple[str, ...] = typed(
        "--scope", "", choice(*SCOPES), "what it may do; may be repeated; without it view", action="append",
        choices=SCOPES, default=(),
    )  # fmt: skip
    sha256: str = typed("--sha256", "DIGEST", _parse_digest, "SHA-256 digest of its token", required=True)

    def _check(self) -> None:
        self._set(scopes=tuple(scope for scope in SCOPES if scope in self.scopes) or ("view",))

    def _id(self) -> str:
        return digest("token", self.name)


def new_token() -> str:
    """Return a token that nobody can guess."""
    return _PREFIX + secrets.token_urlsafe(32)


def digest_of_token(token: str) -> str:
    """Return what is kept of *token*."""
    return hashlib.sha256(token.encode()).hexdigest()


def _by_digest(tokens: Iterable[ApiToken]) -> dict[str, ApiToken]:
    return {token.sha256: token for token in tokens}


def _row(token: ApiToken) -> Row:
    return {"name": token.name, "scopes": ", ".join(token.scopes), "added": token.created_at}


Kind(
    name="tokens",
    entry=ApiToken,
    table=_by_digest,
    verb="token",
    adding="let a program use the API by a token that you have, in place of the one with its name",
    one="token",
    nothing="no program may use the API",
    row=_row,
    order=lambda token: token.name,
    more="mtaq.cli.token",
)
