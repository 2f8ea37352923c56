"""Load the provider presets from ``mtaq/share/providers.toml``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from mtaq.config.values import choice

PRESETS_FILE = Path(__file__).parent.parent / "share" / "providers.toml"


@dataclass(frozen=True, kw_only=True, eq=False)
class SmarthostProvider:
    """The preset for a provider's submission service.

    Attributes:
        token_url: The OAuth2 token endpoint; ``{tenant}`` stands for the customer's tenant.
        client_credentials_scope: The OAuth2 scope to request with the client credentials grant.
        max_recipients: The limit per transaction.
        limits: Throttle limits per account. A message rate counts transactions.
        quota_reply: A regular expression for the reply text that reports an exhausted sending quota.
        quota_status: An enhanced status code with the same meaning.
        account_reply: A regular expression for replies that report a blocked or misconfigured account.
        password_warning: Shown if a password is used instead of OAuth2.
        allows_one_signature: Whether the provider rejects mail with several DKIM signatures.
        replaced_headers: The lowercase names of headers that the provider overwrites, and that must not be signed.
    """

    name: str
    host: str
    port: int
    token_url: str | None = None
    client_credentials_scope: str | None = None
    max_recipients: int
    limits: Mapping[str, Any]
    quota_reply: str
    quota_status: str | None = None
    account_reply: str
    password_warning: str | None = None
    allows_one_signature: bool = False
    replaced_headers: Sequence[str] = ()
    sources: Sequence[str]


@dataclass(frozen=True, kw_only=True, eq=False)
class MailboxProvider:
    """The defaults for direct delivery to a mailbox provider.

    Attributes:
        sites: MX host wildcards.
        limits: Throttle limits per source IP.
        floods: The provider's flood patterns, each as a mapping of rule fields.
    """

    name: str
    sites: Sequence[str]
    limits: Mapping[str, Any]
    floods: Sequence[Mapping[str, Any]] = ()
    sources: Sequence[str]


@cache
def _read_presets() -> Mapping[str, Mapping[str, Any]]:
    import tomllib  # most commands never need it

    return tomllib.loads(PRESETS_FILE.read_text(encoding="utf-8"))


@cache
def load_smarthost_providers() -> Mapping[str, SmarthostProvider]:
    """Return the smarthost presets by name."""
    return {name: SmarthostProvider(name=name, **values) for name, values in _read_presets()["smarthosts"].items()}


@cache
def load_mailbox_providers() -> Sequence[MailboxProvider]:
    """Return the presets for direct delivery."""
    return [MailboxProvider(name=name, **values) for name, values in _read_presets()["mailbox_providers"].items()]


def parse_provider_name(text: str) -> str:
    """Parse the name of a smarthost preset."""
    return choice(*load_smarthost_providers())(text)
