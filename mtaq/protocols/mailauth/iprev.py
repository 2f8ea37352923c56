"""The iprev check: forward-confirmed reverse DNS for the client IP (RFC 8601 §3).

A pass shows that the network's DNS is maintained; it says nothing about the sender. Queries go through
``mtaq.protocols.mailauth.lookup``.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from mtaq.model.dns import DnsQuery, DnsStatus, RecordType
from mtaq.model.ip import parse_unmapped_ip
from mtaq.protocols.mailauth.lookup import DnsSteps
from mtaq.protocols.mailauth.verdict import AuthResult, Verdict

#: Only this many PTR names are checked, as in SPF (RFC 7208 §4.6.4).
MAX_NAMES = 10

_is_host_name = re.compile(r"(?=.{1,253}\Z)(?:[a-z0-9_-]{1,63}\.)*[a-z0-9_-]{1,63}").fullmatch


@dataclass(frozen=True, slots=True)
class IprevResult:
    """The result of the iprev check.

    Attributes:
        result: ``pass``, ``fail``, ``temperror``, or ``permerror`` if there is no PTR record (RFC 8601 §2.7.3).
        client_ip: The client IP, with IPv4-mapped addresses unwrapped.
        name: The confirmed name for ``pass``, otherwise the first PTR name, if any. Contains only letters, digits,
            hyphens, underscores and dots.
    """

    result: AuthResult
    client_ip: str
    name: str = ""

    def to_json(self) -> Sequence[dict[str, Any]]:
        """Return the ``checks[]`` entry."""
        return [{"iprev": self.result, "policy.iprev": self.client_ip, "name": self.name}]

    def verdicts(self) -> Sequence[Verdict]:
        """Return the Authentication-Results entry."""
        return [Verdict("iprev", self.result, self.name or None, (("policy.iprev", self.client_ip),))]


def check_iprev(client_ip: str) -> DnsSteps[IprevResult]:
    """Look up the PTR names of *client_ip* and check that one resolves back to it.

    A DNS failure gives ``temperror`` unless another name is confirmed.

    Raises:
        ValueError: *client_ip* is not an IP address.
    """
    ip = parse_unmapped_ip(client_ip)
    if isinstance(ip, ipaddress.IPv6Address):
        ip = ipaddress.IPv6Address(int(ip))  # without its scope
    (ptr_answer,) = yield (DnsQuery(ip.reverse_pointer, "PTR"),)
    if ptr_answer.status is DnsStatus.FAILED:
        return IprevResult("temperror", str(ip))
    names = [name for name in ptr_answer.records[:MAX_NAMES] if _is_host_name(name)]
    if not names:
        return IprevResult("permerror", str(ip))
    record_type: RecordType = "A" if ip.version == 4 else "AAAA"
    answers = yield [DnsQuery(name, record_type) for name in names]
    for name, answer in zip(names, answers, strict=True):
        if any(ipaddress.ip_address(address) == ip for address in answer.records):
            return IprevResult("pass", str(ip), name)
    result: AuthResult = "temperror" if any(answer.status is DnsStatus.FAILED for answer in answers) else "fail"
    return IprevResult(result, str(ip), names[0])
