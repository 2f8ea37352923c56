"""Set the EHLO names of source IPs."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from mtaq.model.ip import parse_unmapped_ip
from mtaq.state.rule import Rule, RuleType, cli_field
from mtaq.state.values import parse_ehlo_name, parse_ip


@dataclass(frozen=True, slots=True, kw_only=True)
class Source(Rule):
    """A local IP address and its EHLO name."""

    ip: str = cli_field("", "IP", parse_ip, "an IP address of this host")
    ehlo_name: str = cli_field("", "NAME", parse_ehlo_name, "the hostname for EHLO and the SMTP greeting", default="")

    def _compute_id(self) -> str:
        return self.ip


def _index_names_by_ip(sources: Iterable[Source]) -> dict[str, str]:
    return {source.ip: source.ehlo_name for source in sources}


def _sort_key(source: Source) -> tuple[int, int]:
    address = parse_unmapped_ip(source.ip)
    return address.version, int(address)


RuleType(
    name="sources",
    rule_class=Source,
    table=_index_names_by_ip,
    command="source",
    add_command="set",
    add_help="set the EHLO name of a source IP",
    repeated_field="ip",
    key_fields=("ip",),
    format_added=lambda source, is_new: f"{source.ip} is {source.ehlo_name}",
    empty_text="no EHLO names configured",
    row=lambda source: {"ip": source.ip, "name": source.ehlo_name, "set": source.created_at},
    sort_key=_sort_key,
    exclude=("reason", "expires_at"),
    used_inbound=True,
    is_bounded=False,
    extra_commands_module="mtaq.cli.rules.source",
)
