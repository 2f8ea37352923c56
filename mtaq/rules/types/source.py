"""Set the EHLO names and SOCKS5 proxies of source IPs."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from mtaq.config.addresses import parse_smtp_name
from mtaq.config.smarthost import SmarthostAddress
from mtaq.config.values import validate_credential
from mtaq.model.ip import parse_unmapped_ip
from mtaq.net.socks import SocksProxy
from mtaq.rules.rule import Rule, RuleType, cli_field, secret_field
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.values import parse_host, parse_ip

DEFAULT_PROXY_PORT = 1080
#: RFC 1929 §2.
MAX_CREDENTIAL_BYTES = 255


def _parse_proxy(text: str) -> str:
    try:
        host, port = parse_host(text.removeprefix("socks5://").removesuffix("/"))
    except ValueError:  # not echoed, since it may hold a password
        raise ValueError("expected host, host:port or socks5://host:port; credentials have their own options") from None
    return str(SmarthostAddress(host, port or DEFAULT_PROXY_PORT))


@dataclass(frozen=True, slots=True, kw_only=True)
class Source(Rule):
    """A source IP, its EHLO name, and the proxy that owns it, if it is not a local address."""

    ip: str = cli_field("", "IP", parse_ip, "an IP address of this host, or the public IP of the proxy")
    ehlo_name: str = cli_field("", "NAME", parse_smtp_name, "the hostname for EHLO and the SMTP greeting", default="")
    proxy: str | None = cli_field(
        "--proxy", "HOST[:PORT]", _parse_proxy, "the SOCKS5 proxy that sends from this IP; default port: 1080",
        default=None,
    )  # fmt: skip
    username: str | None = cli_field("--username", "USER", validate_credential, "the proxy username", default=None)
    password: str | None = secret_field("--password-file", "the proxy password")

    def _validate(self) -> None:
        credentials = [text for text in (self.username, self.password) if text is not None]
        if credentials and (self.proxy is None or len(credentials) == 1):
            raise ValueError("incomplete proxy settings; expected a proxy, with a username and a password or neither")
        if any(not text.isascii() or len(text) > MAX_CREDENTIAL_BYTES for text in credentials):
            raise ValueError(f"the proxy credentials must be ASCII, and at most {MAX_CREDENTIAL_BYTES} characters each")

    def _compute_id(self) -> str:
        return self.ip

    def may_inherit_secrets(self, previous_rule: Rule) -> bool:
        """Return whether the old password may be reused: the proxy must be unchanged."""
        return isinstance(previous_rule, Source) and previous_rule.proxy == self.proxy


class Sources:
    """The EHLO names and the proxies, by source IP."""

    def __init__(self, sources: Iterable[Source]) -> None:
        self.ehlo_names: dict[str, str] = {}
        self.proxies: dict[str | None, SocksProxy] = {}
        for source in sources:
            self.ehlo_names[source.ip] = source.ehlo_name
            if source.proxy is not None:
                host, port = parse_host(source.proxy)
                self.proxies[source.ip] = SocksProxy(host, port or DEFAULT_PROXY_PORT, source.username, source.password)


def find_proxy(rules: LiveRules, ip: str | None) -> SocksProxy | None:
    """Return the proxy that sends from the source IP, or ``None`` if it has none."""
    sources: Sources | None = rules.tables.get("sources")
    return None if sources is None else sources.proxies.get(ip)


def _format_added(source: Source, _is_new: bool) -> str:
    return f"{source.ip} is {source.ehlo_name}" + (f", through the proxy {source.proxy}" if source.proxy else "")


def _sort_key(source: Source) -> tuple[int, int]:
    address = parse_unmapped_ip(source.ip)
    return address.version, int(address)


RuleType(
    name="sources",
    rule_class=Source,
    table=Sources,
    command="source",
    add_command="set",
    add_help="set the EHLO name and the proxy of a source IP; without --proxy, its proxy is kept",
    repeated_field="ip",
    key_fields=("ip",),
    kept_fields=("proxy", "username", "password"),
    format_added=_format_added,
    empty_text="no EHLO names configured",
    row=lambda source: {"ip": source.ip, "name": source.ehlo_name, "set": source.created_at, "proxy": source.proxy},
    sort_key=_sort_key,
    exclude=("reason", "expires_at"),
    used_inbound=True,
    is_bounded=False,
    extra_commands_module="mtaq.cli.rules.source",
)
