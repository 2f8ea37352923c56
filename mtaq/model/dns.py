"""DNS queries and answers as plain values, independent of the resolver library."""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Generic, Literal, NamedTuple, TypeVar

from mtaq.model.errors import OutOfFiles, ResolverTimeout

T = TypeVar("T")

RecordType = Literal["A", "AAAA", "CNAME", "MX", "PTR", "TXT", "TLSA"]


class DnsQuery(NamedTuple):
    """A DNS query. ``name`` is case-insensitive, in A-labels, without a trailing dot."""

    name: str
    record_type: RecordType


class DnsStatus(enum.Enum):
    """The status of a DNS answer."""

    RECORDS = "records"
    NO_DATA = "no data"  #: the name exists, without records of that type
    NO_NAME = "no such name"
    FAILED = "failed"  #: timeout, SERVFAIL, REFUSED or a malformed response


@dataclass(frozen=True, slots=True)
class DnsAnswer:
    """The answer to a query, after following CNAMEs.

    Attributes:
        records: Empty unless ``status`` is ``RECORDS``. ``A`` and ``AAAA``: IP strings. ``CNAME`` and ``PTR``:
            lowercase names without a trailing dot. ``MX``: (preference, name), with an empty name for a null MX (RFC
            7505). ``TXT``: tuples of byte strings. ``TLSA``: (usage, selector, matching type, data).
        secure: Whether a trusted resolver validated it with DNSSEC (AD flag, RFC 4035 §3.2.3).
        reason: Why the query failed.
        out_of_sockets: Whether it failed because no socket could be opened.
    """

    status: DnsStatus
    records: tuple[Any, ...] = ()
    secure: bool = False
    reason: str = ""
    out_of_sockets: bool = False

    def to_error(self, subject: str) -> ResolverTimeout:
        """Return the exception for this failed lookup. *subject* describes what was looked up."""
        return (OutOfFiles if self.out_of_sockets else ResolverTimeout)(f"{subject}: {self.reason}")


@dataclass(frozen=True, slots=True)
class Resolved(Generic[T]):
    """Resolved MX hosts or IP addresses.

    Attributes:
        secure: Whether every answer involved, including negative ones, was DNSSEC-validated.
    """

    items: tuple[T, ...]
    secure: bool = False


DnsLookup = Callable[[DnsQuery], Awaitable[DnsAnswer]]
"""Resolves a query. Failures are returned as answers, never raised."""


class MxHost(NamedTuple):
    """An MX host (RFC 5321 §5.1).

    Attributes:
        preference: Lower values are tried first; ties are shuffled.
        name: Lowercase A-labels, or an IP address from the configuration or an address literal.
        port: A configured port, if any.
    """

    preference: int
    name: str
    port: int | None = None
