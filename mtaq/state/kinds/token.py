"""Manage API tokens."""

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
"""Token scopes, in order: read; send mail; also set its routing; change rules and queues; manage tokens and keys."""

_PREFIX = "mtaq_"
_SHA256 = re.compile("[0-9a-f]{64}")


def _parse_digest(text: str) -> str:
    """Validate and lowercase a token's SHA-256 digest."""
    if not _SHA256.fullmatch(text.lower()):
        raise ValueError("expected the SHA-256 digest of a token, 64 hexadecimal digits")
    return text.lower()


@dataclass(frozen=True, slots=True, kw_only=True)
class ApiToken(Entry):
    """An API token. Only its SHA-256 digest is stored; with 256 bits of entropy it needs no slow hash."""

    name: str = typed("", "NAME", parse_word, "a name for the API client")
    scopes: tuple[str, ...] = typed(
        "--scope", "", choice(*SCOPES), "a permission to grant; may be repeated; default: view", action="append",
        choices=SCOPES, default=(),
    )  # fmt: skip
    sha256: str = typed("--sha256", "DIGEST", _parse_digest, "SHA-256 digest of the token", required=True)

    def _check(self) -> None:
        self._set(scopes=tuple(scope for scope in SCOPES if scope in self.scopes) or ("view",))

    def _id(self) -> str:
        return digest("token", self.name)


def new_token() -> str:
    """Generate a cryptographically random token."""
    return _PREFIX + secrets.token_urlsafe(32)


def digest_of_token(token: str) -> str:
    """Return the digest under which *token* is stored."""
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
    adding="register an existing API token by its digest; replaces any token with the same name",
    one="token",
    nothing="no API tokens",
    row=_row,
    order=lambda token: token.name,
    more="mtaq.cli.token",
)
