"""Check SPF for the MAIL FROM and HELO identities (RFC 7208).

The MAIL FROM identity determines the overall result. For the null sender the HELO identity does, since MAIL FROM is
then ``postmaster`` at the HELO name (RFC 7208 §2.4). Otherwise the HELO result is informational, because legitimate
senders often have a misconfigured name.

Queries go through ``mtaq.protocols.mailauth.lookup``, and no policy is applied. Untrusted text is reduced to one line
of printable ASCII of limited length.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

import idna

from mtaq.model.address import Address, format_address
from mtaq.model.dns import DnsAnswer, DnsQuery
from mtaq.model.ip import parse_unmapped_ip
from mtaq.protocols.mailauth.lookup import DnsSteps
from mtaq.protocols.mailauth.spf_host import IdentityResult, SpfClient, SpfEvaluator, is_valid_dns_name
from mtaq.protocols.mailauth.verdict import AuthResult, Verdict

#: Anything longer is not a valid hostname (RFC 1035 §2.3.4).
MAX_HELO_LENGTH = 255
_MAX_REASON_LENGTH = 200

_is_host_name = re.compile(r"(?:[a-z0-9_-]+\.)+(?![0-9]+\Z)[a-z0-9_-]+", re.IGNORECASE).fullmatch
_UNPRINTABLE_CHAR = re.compile(r"[^ -~]")


@dataclass(frozen=True, slots=True)
class SpfResult:
    """The SPF result for one transaction.

    Attributes:
        client_ip: The client IP, with IPv4-mapped addresses unwrapped.
        helo: The client's HELO name, truncated and reduced to printable ASCII.
        envelope: The envelope sender; ``None`` for the null sender.
        receiver: Our hostname.
        mail_from: The result for the MAIL FROM identity; ``None`` for the null sender.
        helo_identity: The result for the HELO identity.
    """

    client_ip: str
    helo: str
    envelope: Address | None
    receiver: str
    mail_from: IdentityResult | None
    helo_identity: IdentityResult

    @property
    def identity(self) -> IdentityResult:
        """The SPF identity that determines the overall result: MAIL FROM, or HELO for the null sender."""
        return self.helo_identity if self.mail_from is None else self.mail_from

    @property
    def result(self) -> AuthResult:
        """The result (RFC 7208 §2.6)."""
        return self.identity.result

    @property
    def domain(self) -> str:
        """The checked domain as lowercase A-labels, used for DMARC alignment; empty if there is none."""
        return self.identity.domain

    @property
    def explanation(self) -> str:
        """The domain's ``exp=`` text for a ``fail``, or else our own reason, as one line of printable ASCII."""
        return self.identity.explanation or _sanitize(self.identity.reason, _MAX_REASON_LENGTH)

    @property
    def reply_text(self) -> str:
        """The SMTP reply text for a ``fail``, attributing any explanation to the domain (RFC 7208 §6.2, §11.5)."""
        explanation = self.identity.explanation
        if explanation is None:
            return f"SPF: {self.client_ip} is not allowed to send mail for {_sanitize(self.domain, MAX_HELO_LENGTH)}"
        return f"SPF: {_sanitize(self.domain, MAX_HELO_LENGTH)} explains: {explanation}"[:440]

    def to_json(self) -> Sequence[dict[str, Any]]:
        """Return the ``checks[]`` entry; ``helo-spf`` is the HELO result."""
        return [
            {
                "spf": self.result,
                "smtp.mailfrom": format_address(self.envelope),
                "smtp.helo": self.helo,
                "explanation": self.explanation,
                "helo-spf": self.helo_identity.result,
            }
        ]

    def verdicts(self) -> Sequence[Verdict]:
        """Return the Authentication-Results entries (RFC 8601 §2.7.2).

        An entry for the HELO identity is included if the HELO name has an SPF record.
        """
        helo = Verdict(
            "spf", self.helo_identity.result, self._format_reason(self.helo_identity), (("smtp.helo", self.helo),)
        )
        if self.mail_from is None:
            return [helo]
        domain = self.mail_from.domain or _sanitize(format_address(self.envelope), MAX_HELO_LENGTH)
        mail_from = Verdict(
            "spf", self.mail_from.result, self._format_reason(self.mail_from), (("smtp.mailfrom", domain),)
        )
        return [mail_from] if self.helo_identity.result == "none" else [mail_from, helo]

    def _format_reason(self, identity: IdentityResult) -> str:
        return _sanitize(identity.reason, _MAX_REASON_LENGTH)


def check_spf(
    *, client_ip: str, helo: str, envelope: Address | None, receiver: str, now: datetime | None = None
) -> DnsSteps[SpfResult]:
    """Check the MAIL FROM and HELO identities.

    Args:
        client_ip: The SMTP client's IPv4 or IPv6 address.
        helo: The client's unvalidated HELO name.
        envelope: The envelope sender; ``None`` for the null sender.
        receiver: Our hostname, for explanations.
        now: The timezone-aware time for the ``%{t}`` macro; defaults to the Unix epoch.

    Raises:
        ValueError: *client_ip* is not an IP address.
    """
    client = SpfClient(_parse_ip(client_ip), helo[:MAX_HELO_LENGTH], receiver, now)
    dns_cache: dict[DnsQuery, DnsAnswer] = {}
    mail_from = None
    if envelope is not None:
        local_part = envelope.local_part or "postmaster"  # RFC 7208 §4.3
        sender_domain = _normalize_hostname(_to_a_labels(envelope.domain))
        mail_from = yield from SpfEvaluator(client, local_part, sender_domain, dns_cache).evaluate()
    # HELO goes last, so that a name with unresponsive DNS servers cannot use up the time for MAIL FROM.
    helo_identity = yield from SpfEvaluator(client, "postmaster", _normalize_hostname(helo), dns_cache).evaluate()
    return SpfResult(str(client.ip), _sanitize(helo, MAX_HELO_LENGTH), envelope, receiver, mail_from, helo_identity)


def _parse_ip(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    ip = parse_unmapped_ip(text)
    return ip if isinstance(ip, ipaddress.IPv4Address) else ipaddress.IPv6Address(int(ip))  # without its scope


def _normalize_hostname(text: str) -> str:
    """Return a hostname in lowercase, without its trailing dot.

    Return an empty string if it is not a domain with at least two labels (RFC 7208 §4.3).
    """
    name = text[: MAX_HELO_LENGTH + 1].removesuffix(".").lower()
    return name if _is_host_name(name) and is_valid_dns_name(name) else ""


def _to_a_labels(domain: str) -> str:
    """Convert *domain* to A-labels (RFC 8616 §4); return an empty string if that is impossible."""
    if domain.isascii():
        return domain
    try:
        return idna.encode(domain[: MAX_HELO_LENGTH + 1]).decode("ascii")
    except UnicodeError:  # idna.IDNAError is one
        return ""


def _sanitize(text: str, max_length: int) -> str:
    return _UNPRINTABLE_CHAR.sub("?", text[:max_length])
