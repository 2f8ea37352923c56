"""Check that the DNS resolvers respond."""

from __future__ import annotations

from collections.abc import AsyncIterator
from time import monotonic

from mtaq.admin.diagnostics.finding import ERROR, OK, WARNING, Finding
from mtaq.config import Settings
from mtaq.model.dns import DnsQuery, DnsStatus
from mtaq.protocols.dns.resolver import create_resolver

DNS_TIMEOUT_S = 10.0
_SLOW_RESPONSE_S = 2.0


async def check_resolver(settings: Settings) -> AsyncIterator[Finding]:
    """Time a lookup of our own hostname."""
    hostname = settings.reception.smtp_hostname
    if hostname is None:
        text = "smtp-hostname is not set, so EHLO uses the reverse DNS name or the system hostname"
        yield Finding(WARNING, text, "smtp-hostname: mail.example.com   # in the configuration file")
        return
    started_at = monotonic()
    answer = await create_resolver(settings).bounded_lookup(timeout_s=DNS_TIMEOUT_S)(DnsQuery(hostname, "A"))
    elapsed_s = monotonic() - started_at
    servers = ", ".join(server.host for server in settings.dns.dns_nameserver) or "from /etc/resolv.conf"
    fix = "mtaq config show dns-nameserver"
    if answer.status is DnsStatus.FAILED:
        yield Finding(ERROR, f"the DNS resolvers ({servers}) are not responding", fix)
    elif elapsed_s > _SLOW_RESPONSE_S:
        yield Finding(WARNING, f"the DNS resolvers ({servers}) took {elapsed_s:.1f} s to respond", fix)
    else:
        yield Finding(OK, f"the DNS resolvers ({servers}) responded in {elapsed_s * 1000:.0f} ms")
