"""The sender on routes whose smarthost may accept only its own account's addresses."""

from __future__ import annotations

import re
from dataclasses import replace

from mtaq.config.providers import load_smarthost_providers
from mtaq.deliver.routing.router import Route
from mtaq.protocols.mime.headers import header_end, unfold
from mtaq.protocols.mime.recipients import parse_mailboxes
from mtaq.protocols.smtp.client_commands import Transaction
from mtaq.protocols.smtp.dsn import RecipientDsn
from mtaq.protocols.smtp.grammar import parse_mailbox, to_a_label_domain
from mtaq.rules.types.route import RouteRule

_HEADER_VALUE_PATTERN = rb"[ \t]*+:([^\n]*+(?:\n[ \t][^\n]*+)*+)(?:\n|\Z)"
_FROM, _SENDER, _REPLY_TO = (
    re.compile(b"^" + name + _HEADER_VALUE_PATTERN, re.IGNORECASE | re.MULTILINE)
    for name in (b"From", b"Sender", b"Reply-To")
)
#: A display name: everything before the angle bracket, unless it is part of a list, group or comment.
_DISPLAY_NAME = re.compile(rb'\s*+((?>(?:"(?:[^"\\]|\\.)*+"|\([^()\\]*+\)|[^"(<,:;@])+))<', re.DOTALL)


def is_sender_fixed(route: Route, rule: RouteRule | None) -> bool:
    """Return whether a route must not get a return path at ``feedback-address``.

    Providers check or replace the envelope sender, and any smarthost may tie it to the login.
    """
    if route.is_lmtp or (rule is not None and rule.replace_sender is not None):
        return True
    if rule is not None and rule.signed_return_path:
        return False
    if route.provider is not None or route.credentials is not None:
        return True
    # Compare only the domain, because a provider has other hosts too, such as one per region.
    domains = (".".join(provider.host.split(".")[-2:]) for provider in load_smarthost_providers().values())
    return route.is_smarthost and any(f".{domain}" in route.site for domain in domains)


def replace_sender(transaction: Transaction, address: str) -> Transaction:
    """Return *transaction* with *address* as its envelope sender and in ``From:``. Call this before DKIM signing.

    The display name stays, and the original ``From:`` becomes ``Reply-To:`` unless the message has one.
    """
    sender = parse_mailbox(address, strict=False, smtputf8=True)
    content = _replace_from(transaction.content, f"{sender.local_part}@{to_a_label_domain(sender.domain)}")
    # Without its null sender, a bounce could itself bounce.
    dsn = (RecipientDsn(("NEVER",), None),) if transaction.reverse_path is None else transaction.dsn
    return replace(transaction, reverse_path=sender, content=content, dsn=dsn)


def _replace_from(content: bytes, address: str) -> bytes:
    end = header_end(content)
    headers = _SENDER.sub(b"", content[:end])
    from_match = _FROM.search(headers)
    if from_match is None:
        return b"From: %b\r\n%b%b" % (address.encode(), headers, content[end:])
    value = from_match[1].rstrip()
    authors = _parse_authors(value)
    if authors == [address.lower()]:
        fields = b"From:%b\r\n" % value
    else:
        name = _DISPLAY_NAME.match(value)
        fields = b"From: %b<%b>\r\n" % (name[1].rstrip() + b" " if name else b"", address.encode())
        if any("@" in author for author in authors) and not _REPLY_TO.search(headers):
            fields += b"Reply-To:%b\r\n" % value
    return headers[: from_match.start()] + fields + _FROM.sub(b"", headers[from_match.end() :]) + content[end:]


def _parse_authors(value: bytes) -> list[str]:
    text = unfold(value).decode("utf-8", "replace").lower()
    try:
        return parse_mailboxes(text)
    except ValueError:
        return [text]
