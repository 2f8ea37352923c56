"""Set the EHLO names of source IPs."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from mtaq.model.ip import plain_address
from mtaq.state.entry import Entry, Kind, typed
from mtaq.state.values import parse_ip, parse_name


@dataclass(frozen=True, slots=True, kw_only=True)
class Source(Entry):
    """A local IP address and its EHLO name."""

    ip: str = typed("", "IP", parse_ip, "an IP address of this host")
    ehlo_name: str = typed("", "NAME", parse_name, "the hostname for EHLO and the SMTP greeting", default="")

    def _id(self) -> str:
        return self.ip


def _names(sources: Iterable[Source]) -> dict[str, str]:
    return {source.ip: source.ehlo_name for source in sources}


def _order(source: Source) -> tuple[int, int]:
    address = plain_address(source.ip)
    return address.version, int(address)


Kind(
    name="sources",
    entry=Source,
    table=_names,
    verb="source",
    add="set",
    adding="set the EHLO name of a source IP",
    each="ip",
    named_by=("ip",),
    said=lambda source, is_new: f"{source.ip} is {source.ehlo_name}",
    nothing="no EHLO names configured",
    row=lambda source: {"ip": source.ip, "name": source.ehlo_name, "set": source.created_at},
    order=_order,
    without=("reason", "expires_at"),
    for_reception=True,
    is_bounded=False,
)
