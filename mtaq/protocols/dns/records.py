"""Convert between dnspython's names and records and the plain values of ``mtaq.model.dns``.

Query names are literal: a backslash is not an escape, because SPF macros can produce one. Names from records use RFC
1035 §5.1 escapes for unprintable bytes, which valid hostnames never contain.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import dns.exception
import dns.name
import dns.rdatatype

from mtaq.model.dns import RecordType

RECORD_TYPES: Mapping[RecordType, dns.rdatatype.RdataType] = {
    "A": dns.rdatatype.A,
    "AAAA": dns.rdatatype.AAAA,
    "CNAME": dns.rdatatype.CNAME,
    "MX": dns.rdatatype.MX,
    "PTR": dns.rdatatype.PTR,
    "TXT": dns.rdatatype.TXT,
    "TLSA": dns.rdatatype.TLSA,
}


def parse_dns_name(text: str) -> dns.name.Name:
    """Convert *text*, which has no trailing dot, to an absolute DNS name.

    Raises:
        ValueError: The name is too long or not ASCII, or a label is empty or too long.
    """
    try:
        return dns.name.Name((*text.encode("ascii").split(b"."), b""))
    except (UnicodeError, dns.exception.DNSException) as error:
        raise ValueError(f"{text!r} is not a domain name") from error


def format_dns_name(name: dns.name.Name) -> str:
    """Return *name* in lower case without the trailing dot. The root (a null MX) becomes an empty string."""
    return "" if len(name) <= 1 else name.to_text(omit_final_dot=True).lower()


def convert_records(record_type: RecordType, records: Iterable[Any]) -> tuple[Any, ...]:
    """Convert dnspython records to the ``DnsAnswer.records`` format, keeping their order."""
    return tuple(map(_RECORD_CONVERTERS[record_type], records))


_RECORD_CONVERTERS: Mapping[RecordType, Callable[[Any], Any]] = {
    "A": lambda record: record.address,
    "AAAA": lambda record: record.address,
    "CNAME": lambda record: format_dns_name(record.target),
    "MX": lambda record: (record.preference, format_dns_name(record.exchange)),
    "PTR": lambda record: format_dns_name(record.target),
    "TXT": lambda record: record.strings,
    "TLSA": lambda record: (record.usage, record.selector, record.mtype, record.cert),
}
