"""Set allowed senders and quotas for SMTP AUTH users and API tokens.

This module defines the rule type and the permission checks. ``receive.senders`` enforces them for SMTP, and
``console.auth.sender_permissions`` for the API.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Literal, NamedTuple

from mtaq.model.address import Address
from mtaq.protocols.mailauth.from_field import find_author_addresses
from mtaq.protocols.smtp.grammar import parse_domain
from mtaq.rules.patterns import AddressPatterns, recipient_pattern_kind
from mtaq.rules.rule import Row, Rule, RuleTestCommand, RuleType, argument, cli_field, hash_rule_id
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.values import (
    MAX_ITEMS,
    check_address_pattern,
    normalize_address,
    parse_address,
    parse_count,
    parse_identifier,
    parse_ip,
    parse_plain_text,
    parse_recipients,
)
from mtaq.storage.quotas.local import Quota, QuotaUsage

#: As a user or token name: every account that has no rule of its own.
DEFAULT_ACCOUNT = "*"
#: In an allowed sender: the name of the user or token.
NAME_PLACEHOLDER = "{user}"

#: Properties that choose how a message is sent or where its results go. An account with a rule needs permission.
ROUTING_PROPERTIES = ("ips", "pool", "route", "smarthost", "security", "queues")
_OBJECT_PROPERTIES = ("smarthost", "queues")


class Account(NamedTuple):
    """An SMTP AUTH user or an API token."""

    kind: Literal["user", "token"]
    name: str

    @classmethod
    def for_user(cls, username: str) -> Account:
        """Return the account of an SMTP AUTH user.

        LDAP and other backends accept many spellings of one username (RFC 4518), and all of them must match the same
        rule.
        """
        folded_name = unicodedata.normalize("NFKC", username).casefold()
        visible_name = "".join(char for char in folded_name if char.isspace() or not _is_ignorable(char))
        return cls("user", " ".join(visible_name.split()))

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"


def _is_ignorable(char: str) -> bool:
    """Return whether LDAP drops *char* before comparing names (RFC 4518 §2.2)."""
    return (
        unicodedata.category(char) in ("Cc", "Cf")
        or char in "\u034f\u1806\u180b\u180c\u180d\ufffc"
        or "\ufe00" <= char <= "\ufe0f"
    )


def _parse_username(text: str) -> str:
    name = Account.for_user(parse_plain_text(text, "the username")).name
    if not name:
        raise ValueError("the username must not be empty")
    if "*" in name and name != DEFAULT_ACCOUNT:
        raise ValueError(f"{text!r} contains a wildcard; expected a single username, or '*' for the default rule")
    return name


def _parse_token_name(text: str) -> str:
    return text if text == DEFAULT_ACCOUNT else parse_identifier(text)


def _parse_allowed_sender(text: str) -> str:
    if NAME_PLACEHOLDER not in text:
        return parse_recipients(f"*{text}" if text.startswith("@") else text)  # Postfix writes a domain as @domain
    local_part, at_sign, domain = text.partition("@")
    if local_part != NAME_PLACEHOLDER or NAME_PLACEHOLDER in domain:
        raise ValueError(f"{text!r} is not valid; expected {NAME_PLACEHOLDER} alone, or {NAME_PLACEHOLDER}@example.com")
    return f"{local_part}@{parse_domain(domain)}" if at_sign else local_part


def _parse_allowed_property(text: str) -> str:
    name, equals, value = text.partition("=")
    name = "ips" if name == "ip" else name  # the header is x-mq-ip
    if name not in ROUTING_PROPERTIES:
        raise ValueError(f"{name!r} is not a routing property; expected one of {', '.join(ROUTING_PROPERTIES)}")
    if not equals:
        return name
    if name in _OBJECT_PROPERTIES or not value.strip():
        raise ValueError(f"{text!r} is not valid; expected {name} without a value")
    return f"{name}={parse_ip(value) if name == 'ips' else parse_plain_text(value, f'the value of {name}')}"


@dataclass(frozen=True, slots=True, kw_only=True)
class SenderPermission(Rule):
    """The sender addresses, routing properties and recipient quota of one SMTP AUTH user or API token."""

    user: str | None = cli_field(
        "--user", "NAME", _parse_username, "an SMTP AUTH user, or * for each user without a rule", default=None
    )
    token: str | None = cli_field(
        "--token", "NAME", _parse_token_name, "an API token's name, or * for each token without a rule", default=None
    )
    allowed_senders: tuple[str, ...] = cli_field(
        "--allow", "SENDER", _parse_allowed_sender,
        "an allowed envelope sender and From address: an address, a domain, a wildcard, {user} or {user}@example.com; "
        "may be repeated; default: any",
        action="append", default=(),
    )  # fmt: skip
    per_hour: int = cli_field(
        "--per-hour", "N", parse_count, "maximum recipients in any hour; default: unlimited", default=0
    )
    per_day: int = cli_field(
        "--per-day", "N", parse_count, "maximum recipients in any 24 hours; default: unlimited", default=0
    )
    allowed_properties: tuple[str, ...] = cli_field(
        "--allow-property", "NAME[=VALUE]", _parse_allowed_property,
        f"a routing property that messages may set: {', '.join(ROUTING_PROPERTIES)}; may be repeated; default: none",
        action="append", default=(),
    )  # fmt: skip

    def _validate(self) -> None:
        if (self.user is None) == (self.token is None):
            raise ValueError("specify either --user or --token")
        if max(len(self.allowed_senders), len(self.allowed_properties)) > MAX_ITEMS:
            raise ValueError(f"a rule can allow at most {MAX_ITEMS} senders and {MAX_ITEMS} properties")

    def check_usable(self) -> None:
        """See ``Rule``."""
        for pattern in self.allowed_senders:
            check_address_pattern(pattern)

    def _compute_id(self) -> str:
        return hash_rule_id("sender", *self.account)

    @property
    def account(self) -> Account:
        """The SMTP AUTH user or API token that this rule applies to; may be the default account."""
        return Account("token", self.token or "") if self.user is None else Account("user", self.user)


class Violation(NamedTuple):
    """Why an account may not send a message.

    Attributes:
        field: ``envelope``, ``from`` or the name of a routing property.
        text: An explanation for the client. It contains no client input.
        value: The offending address or the problem with the header, for the log; may be empty.
    """

    field: str
    text: str
    value: str = ""

    def __str__(self) -> str:
        return f"{self.text}: {self.value}" if self.value else self.text


class Permissions(NamedTuple):
    """The sender permissions of one account, derived from the rule that applies to it."""

    account: Account
    rule: SenderPermission

    @property
    def quota(self) -> Quota | None:
        """The account's recipient quota, or ``None`` if it has none."""
        rule = self.rule
        return Quota(str(self.account), rule.per_hour, rule.per_day) if rule.per_hour or rule.per_day else None

    def allows(self, sender: Address) -> bool:
        """Return whether the account may send as *sender*."""
        if not self.rule.allowed_senders:
            return True
        patterns = _compile_senders(self.rule.allowed_senders, self.account.name)
        return bool(sender.domain and patterns.matching(normalize_address(sender)))

    def check_envelope(self, sender: Address | None) -> Violation | None:
        """Check an envelope sender. The null sender is allowed: read receipts use it, and it impersonates nobody."""
        if sender is None or self.allows(sender):
            return None
        return Violation("envelope", f"sender address not allowed for this {self.account.kind}", str(sender))

    def check_from_header(self, content: bytes) -> Violation | None:
        """Check every address in the From header of *content*, which must include the whole header section."""
        if not self.rule.allowed_senders:
            return None
        try:
            authors = find_author_addresses(content)
        except ValueError as error:
            return Violation("from", "invalid or ambiguous From header", str(error))
        for author in authors:
            if not self.allows(author):
                return Violation("from", f"From address not allowed for this {self.account.kind}", str(author))
        return None

    def check_properties(self, properties: Mapping[str, Any]) -> Violation | None:
        """Check that the account is allowed to use the routing properties that the client set."""
        allowed_properties = self.rule.allowed_properties
        for name in ROUTING_PROPERTIES:
            value = properties.get(name)
            if not value or name in allowed_properties:
                continue
            if any(
                f"{name}={item}" not in allowed_properties for item in (value if isinstance(value, list) else [value])
            ):
                return Violation(name, f"the property {name} is not allowed for this {self.account.kind}")
        return None


@lru_cache(maxsize=4096)
def _compile_senders(allowed_senders: tuple[str, ...], name: str) -> AddressPatterns:
    """Compile a rule's sender patterns for one account. Wildcard characters in its name match literally."""
    patterns = [(text, recipient_pattern_kind(text)) for text in allowed_senders if NAME_PLACEHOLDER not in text]
    for text in allowed_senders:
        if NAME_PLACEHOLDER in text:
            try:
                patterns.append((normalize_address(parse_address(text.replace(NAME_PLACEHOLDER, name))), "exact"))
            except ValueError:  # this account's name does not form an address
                continue
    return AddressPatterns(patterns)


def index_by_account(rules: Iterable[SenderPermission]) -> dict[Account, SenderPermission]:
    """Index the sender rules by account."""
    return {rule.account: rule for rule in rules}


def find_permissions(rules: LiveRules, account: Account) -> Permissions | None:
    """Return an account's sender permissions, from its own rule or the default one; ``None`` if unrestricted."""
    table: Mapping[Account, SenderPermission] = rules.tables.get("sender_permissions", {})
    candidates = (table.get(account), table.get(account._replace(name=DEFAULT_ACCOUNT)))
    rule = next(rules.filter_active(rule for rule in candidates if rule is not None), None)
    return None if rule is None else Permissions(account, rule)


def has_quotas(rules: Iterable[Rule]) -> bool:
    """Return whether any of *rules* sets a quota."""
    return any(isinstance(rule, SenderPermission) and (rule.per_hour or rule.per_day) for rule in rules)


class QuotaStatus(NamedTuple):
    """An account's quota and its current usage."""

    quota: Quota
    usage: QuotaUsage


def list_quota_status(rules: LiveRules, usage_by_account: Mapping[str, QuotaUsage]) -> list[QuotaStatus]:
    """Return the quota and usage of each account that has a quota, given the ``QuotaStore.all_usage`` result."""
    statuses = []
    for text, usage in sorted(usage_by_account.items()):
        kind, _, name = text.partition(" ")
        permissions = find_permissions(rules, Account("user" if kind == "user" else "token", name))
        if permissions is not None and permissions.quota is not None:
            statuses.append(QuotaStatus(permissions.quota, usage))
    return statuses


def _run_test(rules: LiveRules, values: Mapping[str, Any]) -> list[Row]:
    accounts = [Account(kind, values[kind]) for kind in ("user", "token") if kind in values]
    rows: list[Row] = []
    for account in accounts or [Account("user", DEFAULT_ACCOUNT)]:
        permissions = find_permissions(rules, account)
        rule_id = None if permissions is None else permissions.rule.id
        for address in values["addresses"]:
            is_allowed = permissions is None or permissions.allows(address)
            rows.append({"account": str(account), "address": str(address), "allowed": is_allowed, "rule": rule_id})
    return rows


def _format_row(rule: SenderPermission) -> Row:
    return {
        "account": str(rule.account),
        "senders": " ".join(rule.allowed_senders) or "any",
        "per-hour": str(rule.per_hour) if rule.per_hour else None,
        "per-day": str(rule.per_day) if rule.per_day else None,
        "properties": " ".join(rule.allowed_properties) or None,
    }


RuleType(
    name="sender_permissions",
    rule_class=SenderPermission,
    table=index_by_account,
    command="sender",
    add_help="set the allowed senders and quota of an SMTP AUTH user or API token; replaces any existing rule",
    singular_name="sender permission",
    empty_text="no sender permissions; users and tokens may send as anyone, without a quota",
    row=_format_row,
    sort_key=lambda rule: rule.account,
    test=RuleTestCommand(
        "show whether a user or token may send as these addresses; exits with 1 if one is not allowed",
        "",
        {
            "user": argument("--user", "NAME", _parse_username, "an SMTP AUTH user; default: a user without a rule"),
            "token": argument("--token", "NAME", _parse_token_name, "an API token's name"),
            "addresses": argument("", "ADDRESS", parse_address, "a sender address", nargs="+"),
        },
        _run_test,
        is_failure=lambda rows: not all(row["allowed"] for row in rows),
    ),
    extra_commands_module="mtaq.cli.rules.sender",
    used_inbound=True,
)
