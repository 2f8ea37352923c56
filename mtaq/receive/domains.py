"""Validate envelope domains (``smtp-sender-domain``, ``smtp-recipient-domain``).

A domain is resolvable if it has MX or address records (RFC 5321 §5.1). A null MX (RFC 7505) is invalid for both senders
and recipients. Address literals pass without a lookup, but an IP address without brackets is rejected. DNS timeouts
always cause a transient rejection.
"""

from __future__ import annotations

import asyncio
import re

from mtaq.config import ReceiveOptions
from mtaq.config.inbound import DomainRequirement
from mtaq.model.address import Address
from mtaq.model.errors import NoSuchDomain, ResolverError
from mtaq.model.reply import Reply
from mtaq.protocols.dns.resolver import Resolver
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.grammar import to_a_label_domain

#: Well within the five minutes that a client waits for a MAIL or RCPT reply (RFC 5321 §4.5.3.2).
TIMEOUT_S = 20.0

_is_bare_ipv4 = re.compile(r"[0-9.]+").fullmatch


class DomainCheck:
    """Validates envelope domains for all sessions of a process."""

    def __init__(self, resolver: Resolver, *, timeout_s: float = TIMEOUT_S) -> None:
        """Create the domain check. *timeout_s* limits the DNS lookups for each address."""
        self._resolver = resolver
        self._timeout_s = timeout_s

    async def check_sender(self, address: Address | None, options: ReceiveOptions) -> Reply | None:
        """Return a rejection if the sender's domain is invalid, otherwise ``None``. The null sender passes."""
        return await self._check_domain(address, options.smtp_sender_domain, codes.BAD_SENDER_DOMAIN)

    async def check_recipient(self, address: Address, options: ReceiveOptions) -> Reply | None:
        """Return a rejection if the recipient's domain is invalid, otherwise ``None``."""
        return await self._check_domain(address, options.smtp_recipient_domain, codes.BAD_RECIPIENT_DOMAIN)

    async def _check_domain(
        self, address: Address | None, requirement: DomainRequirement, rejection: Reply
    ) -> Reply | None:
        if address is None or requirement == "any" or address.domain.startswith("["):
            return None
        if not address.domain:  # ``postmaster`` needs no domain (RFC 5321 §4.1.1.3)
            return None if address.local_part.lower() == "postmaster" else rejection
        if requirement == "qualified":
            return None
        try:
            domain = to_a_label_domain(address.domain)
        except ValueError:
            return rejection
        if _is_bare_ipv4(domain):
            return rejection
        try:
            async with asyncio.timeout(self._timeout_s):
                await self._resolver.resolve_mx(domain)
        except NoSuchDomain:
            return rejection
        except (ResolverError, TimeoutError):
            return codes.DNS_TEMPORARY_FAILURE
        return None
