"""Answers the DNS queries of mail authentication checks from a dictionary, and converts conformance vectors' zones.

Zones use the format of ``tests.support.dns_server``. TXT strings may be bytes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import dns.name

from mtaq.model.dns import DnsAnswer, DnsQuery, DnsStatus
from mtaq.protocols.mailauth.lookup import DnsSteps

Zones = dict[str, Any]


def openspf_zones(zonedata: Mapping[str, Any]) -> Zones:
    """Convert a zone of the openspf suite to the format of ``tests.support.dns_server``.

    SPF records are used as TXT records if the name has none. A name that times out returns SERVFAIL for every type
    that it has no record of.
    """
    return {_key(name): _openspf_entry(entries) for name, entries in zonedata.items()}


def _key(name: str) -> str:
    labels = [label.encode() for label in name.lower().split(".")]
    return dns.name.Name((*labels, b"")).to_text(omit_final_dot=True)


def _openspf_entry(entries: list[Any]) -> Zones | str:
    entry: Zones = {}
    times_out = False
    for record in entries:
        ((kind, value),) = record.items()
        if kind == "rcode":
            times_out = True
        else:
            entry.setdefault(kind, []).append(_encode_strings(value) if kind in ("TXT", "SPF") else value)
    spf = entry.pop("SPF", [])
    texts = entry.setdefault("TXT", spf)
    if texts in ([], [[b"NONE"]]):
        del entry["TXT"]
    if times_out:
        return dict.fromkeys(("A", "AAAA", "MX", "PTR", "TXT"), "SERVFAIL") | entry
    return entry


def _encode_strings(value: str | list[str]) -> list[bytes]:
    strings = [value] if isinstance(value, str) else value
    return [string.encode("latin-1") for string in strings] or [b""]


def split_zones(zones: Mapping[str, Any]) -> Zones:
    """Return *zones* with their TXT records split into strings of at most 255 bytes, as DNS requires."""
    return {name: _split(entry) for name, entry in zones.items()}


def _split(entry: Any) -> Any:
    if isinstance(entry, str) or isinstance(entry.get("TXT", ""), str):
        return entry
    texts = ["".join(record).encode() for record in entry["TXT"]]
    return entry | {"TXT": [[text[at : at + 255] for at in range(0, len(text), 255)] for text in texts]}


def answer_from(zones: Mapping[str, Any], query: DnsQuery, aliases: int = 8) -> DnsAnswer:
    """Resolve *query* in *zones*, following at most *aliases* CNAMEs."""
    entry = zones.get(_key(query.name))
    if entry is None:
        return DnsAnswer(DnsStatus.NO_NAME)
    if isinstance(entry, Mapping) and "CNAME" in entry and query.record_type != "CNAME":
        alias = str(entry["CNAME"][0]).rstrip(".")
        return (
            answer_from(zones, DnsQuery(alias, query.record_type), aliases - 1)
            if aliases
            else _negative_answer("SERVFAIL")
        )
    records = entry if isinstance(entry, str) else entry.get(query.record_type, "NODATA")
    return (
        _negative_answer(records)
        if isinstance(records, str)
        else DnsAnswer(DnsStatus.RECORDS, _normalize_records(query.record_type, records))
    )


def _negative_answer(status: str) -> DnsAnswer:
    return DnsAnswer({"NXDOMAIN": DnsStatus.NO_NAME, "NODATA": DnsStatus.NO_DATA}.get(status, DnsStatus.FAILED))


def _normalize_records(kind: str, records: list[Any]) -> tuple[Any, ...]:
    if kind == "TXT":
        strings = [[record] if isinstance(record, (str, bytes)) else record for record in records]
        return tuple(tuple(s if isinstance(s, bytes) else s.encode() for s in record) for record in strings)
    if kind == "MX":
        return tuple((preference, host.lower().rstrip(".")) for preference, host in records)
    return tuple(str(record).lower().rstrip(".") for record in records)


def run_with_zones(steps: DnsSteps[Any], zones: Mapping[str, Any], asked: list[DnsQuery] | None = None) -> Any:
    """Run *steps* with answers from *zones*, and return its result. Its queries are appended to *asked*."""
    try:
        queries = next(steps)
        while True:
            if asked is not None:
                asked += queries
            queries = steps.send([answer_from(zones, query) for query in queries])
    except StopIteration as end:
        return end.value
