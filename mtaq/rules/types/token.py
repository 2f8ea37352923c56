"""Manage API tokens."""

from __future__ import annotations

import hashlib
import re
import secrets
from collections.abc import Iterable
from dataclasses import dataclass

from mtaq.config.values import choice
from mtaq.rules.rule import Row, Rule, RuleType, cli_field, hash_rule_id
from mtaq.rules.values import parse_identifier

SCOPES = ("view", "send", "inject", "content", "operate", "admin")
"""In order: read; send mail; also set its routing; fetch content; change rules and queues; manage tokens and keys."""

_PREFIX = "mtaq_"
_SHA256 = re.compile("[0-9a-f]{64}")


def _parse_digest(text: str) -> str:
    """Validate and lowercase a token's SHA-256 digest."""
    if not _SHA256.fullmatch(text.lower()):
        raise ValueError("expected the SHA-256 digest of a token, 64 hexadecimal digits")
    return text.lower()


@dataclass(frozen=True, slots=True, kw_only=True)
class ApiToken(Rule):
    """An API token. Only its SHA-256 digest is stored; with 256 bits of entropy it needs no slow hash."""

    name: str = cli_field("", "NAME", parse_identifier, "a name for the API client")
    scopes: tuple[str, ...] = cli_field(
        "--scope", "", choice(*SCOPES), "a permission to grant; may be repeated; default: view", action="append",
        choices=SCOPES, default=(),
    )  # fmt: skip
    sha256: str = cli_field("--sha256", "DIGEST", _parse_digest, "SHA-256 digest of the token", required=True)

    def _validate(self) -> None:
        self._set(scopes=tuple(scope for scope in SCOPES if scope in self.scopes) or ("view",))

    def _compute_id(self) -> str:
        return hash_rule_id("token", self.name)


def new_token() -> str:
    """Generate a cryptographically random token."""
    return _PREFIX + secrets.token_urlsafe(32)


def hash_token(token: str) -> str:
    """Return the digest under which *token* is stored."""
    return hashlib.sha256(token.encode()).hexdigest()


def _index_by_digest(tokens: Iterable[ApiToken]) -> dict[str, ApiToken]:
    return {token.sha256: token for token in tokens}


def _format_row(token: ApiToken) -> Row:
    return {"name": token.name, "scopes": ", ".join(token.scopes), "added": token.created_at}


RuleType(
    name="tokens",
    rule_class=ApiToken,
    table=_index_by_digest,
    command="token",
    add_help="register an existing API token by its digest; replaces any token with the same name",
    singular_name="token",
    empty_text="no API tokens",
    row=_format_row,
    id_metavar="NAME",
    name_field="name",
    sort_key=lambda token: token.name,
    extra_commands_module="mtaq.cli.rules.token",
)
