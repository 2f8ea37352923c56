"""Delivery and DNS options."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from mtaq.config.addresses import (
    HostPort,
    parse_ip_addresses,
    parse_nameservers,
    parse_port,
    parse_ports,
    parse_sink_host,
)
from mtaq.config.inbound import Strictness
from mtaq.config.mailboxes import parse_address
from mtaq.config.option import option
from mtaq.config.providers import load_smarthost_providers, parse_provider_name
from mtaq.config.smarthost import parse_smarthost_list, validate_route_name, validate_tenant, validate_token_url
from mtaq.config.values import (
    DeliveryTimeouts,
    choice,
    integer,
    mask_all,
    optional,
    parse_absolute_path,
    parse_boolean,
    parse_delivery_timeouts,
    parse_fractional_seconds,
    parse_seconds_list,
    parse_seconds_or_zero,
    parse_whole_seconds,
    split_list,
    validate_credential,
)
from mtaq.model.dsn import Ret, parse_notify_keywords

Security = Literal["optional", "opportunistic", "required", "verified"]
_parse_security: Callable[[str], Security] = choice("optional", "opportunistic", "required", "verified")
TlsPolicyName = Literal["dane", "mta-sts"]
_parse_tls_policy: Callable[[str], TlsPolicyName] = choice("dane", "mta-sts")


def _parse_tls_policies(text: str) -> tuple[TlsPolicyName, ...]:
    """Parse comma-separated TLS policy names, dropping duplicates."""
    return tuple(dict.fromkeys(map(_parse_tls_policy, split_list(text, ","))))


# Formatting is off to keep each option compact. option() returns a dataclass field.
# fmt: off
# ruff: noqa: RUF009

@dataclass(frozen=True, kw_only=True)
class DeliverOptions:
    """Outbound routing, source IPs, TLS, retries and bounces."""

    smtp_default_ips: tuple[str, ...] = option(
        parse_ip_addresses, "", default_doc="chosen by the kernel", unit="IP addresses, `;`", reload=True,
        aliases=("smtp-defaultips", "smtp-defaultip"), example="192.0.2.10;192.0.2.11",
        doc="Source IPs for messages that do not specify any.")
    smtp_sink_address: str | None = option(
        parse_sink_host, "", reload=True, aliases=("smtp-sink-ip",), example="127.0.0.1",
        doc="Test sink: send all mail to this host without MX lookups. Queues and limits still apply, with each "
            "domain treated as a separate site. Empty or `0.0.0.0` disables it.")
    smtp_sink_port: int = option(parse_port, "25", reload=True, doc="Port of the test sink.")
    smarthost: str | None = option(
        optional(parse_smarthost_list), "", unit="hosts with optional port, `,`", reload=True,
        example="relay.example.com",
        doc="Relay mail through these hosts, in order of preference, instead of delivering to the recipients' MX "
            "hosts. Postfix's `[host]:port` works too. Named routes and DNS overrides take precedence.")
    smarthost_provider: str | None = option(
        optional(parse_provider_name), "", reload=True, example="microsoft365",
        doc="Preset for the smarthost's address, TLS level, limits and quota handling: `microsoft365`, `gmail` or "
            "`ses`. Explicit settings and rules override the preset; `mtaq route providers` lists its values.")
    smarthost_port: int = option(
        lambda text: parse_port(text) if text else 0, "", default_doc="from `smarthost-provider`, otherwise 25",
        reload=True,
        example="587",
        doc="Default port for smarthosts that are listed without a port.")
    smarthost_username: str | None = option(
        optional(validate_credential), "", reload=True, rfc="RFC 4954", example="mtaq",
        doc="SMTP AUTH username for the smarthost. A password is sent with PLAIN or LOGIN, and an OAuth2 token "
            "with XOAUTH2.")
    smarthost_password: str | None = option(
        optional(validate_credential), "", reload=True, secret=mask_all, example="change-me",
        doc="SMTP AUTH password for the smarthost. Set `MTAQ_SMARTHOST_PASSWORD_FILE` to read it from a file.")
    smarthost_oauth2_tenant: str | None = option(
        optional(validate_tenant), "", reload=True, example="example.onmicrosoft.com",
        doc="Tenant ID or domain for the `microsoft365` provider's token endpoint.")
    smarthost_oauth2_client_id: str | None = option(
        optional(validate_credential), "", reload=True, rfc="RFC 6749 §2.2", example="my-client-id",
        doc="OAuth2 client ID. Enables XOAUTH2, which always requires verified TLS.")
    smarthost_oauth2_client_secret: str | None = option(
        optional(validate_credential), "", reload=True, secret=mask_all, rfc="RFC 6749 §4.4", example="change-me",
        doc="OAuth2 client secret. Without a refresh token, mtaq uses the client credentials grant.")
    smarthost_oauth2_refresh_token: str | None = option(
        optional(validate_credential), "", reload=True, secret=mask_all, rfc="RFC 6749 §6", example="change-me",
        doc="OAuth2 refresh token.")
    smarthost_oauth2_token_url: str | None = option(
        optional(validate_token_url), "", default_doc="from `smarthost-provider`", reload=True,
        example="https://login.example.com/token",
        doc="OAuth2 token endpoint. It must use HTTPS unless it is on a loopback address.")
    smarthost_oauth2_scope: str | None = option(
        optional(validate_credential), "", default_doc="from `smarthost-provider`", reload=True, example="mail.send",
        doc="OAuth2 scope to request.")
    smarthost_oauth2_token_file: str | None = option(
        optional(parse_absolute_path), "", reload=True, example="/run/mtaq-token/token",
        doc="File with an OAuth2 access token that another program refreshes, as plain text or as a JSON object with "
            "an `access_token` field. The file is read for each connection, and replaces the other OAuth2 keys.")
    smarthost_allow_plaintext_auth: bool = option(
        parse_boolean, "false", reload=True,
        doc="Send the password even if the smarthost offers no TLS. Use this only for an internal host on a "
            "trusted network.")
    smarthost_replace_sender: str | None = option(
        optional(lambda text: str(parse_address(text))), "", reload=True, example="office@example.com",
        doc="Use this envelope sender and `From:` address for all mail through the smarthost, including bounces. The "
            "original `From:` becomes `Reply-To:`, unless the message already has that header.")
    smarthost_signed_return_path: bool = option(
        parse_boolean, "false", reload=True,
        doc="Use return paths at `feedback-address` even with a login or a provider. The smarthost must accept them as "
            "envelope senders.")
    smarthost_fallback: str | None = option(
        optional(validate_route_name), "", reload=True, example="backup",
        doc="Named route (`mtaq route`) to use when no smarthost is usable.")
    smarthost_security: Security | None = option(
        optional(_parse_security), "", default_doc="`verified` with a provider, otherwise the message's TLS level",
        reload=True, rfc="RFC 3207", example="verified",
        doc="TLS level for the smarthost; see `delivery-security`. With credentials, the minimum is `required`.")
    delivery_port: int = option(parse_port, "25", reload=True, doc="Port of the recipients' MX hosts.")
    delivery_secure_port: tuple[int, ...] = option(
        parse_ports, "465", unit="ports and ranges, `,`", reload=True, rfc="RFC 8314 §3.3", example="465,10465",
        doc="Remote ports that use implicit TLS, on a smarthost or any other server. May be empty.")
    delivery_convert_8bit: bool = option(
        parse_boolean, "true", reload=True, rfc="RFC 6152 §3",
        doc="Convert 8-bit MIME parts to quoted-printable or base64 for servers without 8BITMIME. mtaq signs "
            "after converting, but existing third-party DKIM signatures become invalid. `false` sends them "
            "unchanged.")
    delivery_security: Security = option(
        _parse_security, "opportunistic", reload=True,
        rfc="RFC 3207, RFC 7435",
        doc="Outbound TLS level. `optional` does not use STARTTLS. `opportunistic` uses it when offered, without "
            "verifying the certificate, and falls back to plaintext if the handshake fails. `required` never "
            "sends in plaintext. `verified` also verifies the certificate against the hostname.")
    delivery_tls_policies: tuple[TlsPolicyName, ...] = option(
        _parse_tls_policies, "dane,mta-sts", unit="keywords, `,`", reload=True, rfc="RFC 7672, RFC 8461",
        example="mta-sts",
        doc="Recipient domain TLS policies to enforce: `dane` (requires `dns-trust-ad`) and `mta-sts`. They can "
            "raise the level set by `delivery-security`, unless that is `optional`. An empty value disables both.")
    tls_report_from: str | None = option(
        optional(lambda text: str(parse_address(text))), "", default_doc="postmaster at the server's hostname",
        reload=True, rfc="RFC 8460 §5.3", example="tls-reports@example.com",
        doc="`From:` and contact address of TLS reports (TLS-RPT). Reports are sent only if its domain has a DKIM "
            "key (`mtaq dkim`).")
    max_delivertime: int = option(
        parse_whole_seconds, "432000", unit="seconds", reload=True, aliases=("max-deliver-time",),
        rfc="RFC 5321 §4.5.4.1",
        doc="How long to keep retrying a message, counted from when it is first picked up from the outbox.")
    max_attempts: int = option(
        integer(0, 1_000_000), "0", default_doc="0 (unlimited)", reload=True,
        doc="Maximum number of delivery attempts per message.")
    retry_interval: tuple[int, ...] = option(
        parse_seconds_list, "600,600,1800,1800,3600,3600,7200", unit="durations, `,`", reload=True,
        rfc="RFC 5321 §4.5.4.1",
        doc="Retry delay after each successive transient failure; the last value repeats.")
    retry_jitter: int = option(
        integer(0, 100), "10", unit="percent", reload=True,
        doc="Random variation of retry delays, so that deferred messages are not all retried at once.")
    validate_envelope: Strictness = option(
        choice("strict", "loose"), "loose", reload=True, rfc="RFC 5321 §4.1.2",
        doc="Syntax check for the envelope sender of outbox messages; see `smtp-validate-address`.")
    validate_recipient: Strictness = option(
        choice("strict", "loose"), "loose", reload=True, rfc="RFC 5321 §4.1.2",
        doc="Syntax check for the recipient of outbox messages; see `smtp-validate-address`.")
    dsn_notify: tuple[str, ...] = option(
        parse_notify_keywords, "FAILURE", reload=True, rfc="RFC 3461 §4.1", example="FAILURE,DELAY",
        doc="Delivery status notifications (DSNs) to send if the sender did not specify NOTIFY: `NEVER`, or any of "
            "`FAILURE`, `DELAY` and `SUCCESS`. They are published to `rabbitmq-dsn`.")
    dsn_ret: Ret = option(
        choice("HDRS", "FULL"), "HDRS", reload=True, rfc="RFC 3461 §4.3",
        doc="How much of the original message a bounce includes if the sender did not specify RET: `HDRS` (headers) or "
            "`FULL`. Messages over 1 MB are always reduced to their headers.")
    dsn_from: str | None = option(
        optional(lambda text: str(parse_address(text))), "", default_doc="MAILER-DAEMON at the server's hostname",
        reload=True,
        aliases=("dsn-envelope",),
        rfc="RFC 3464 §2", example="postmaster@example.com",
        doc="`From:` address of bounces and other DSNs. They always use the null envelope sender.")
    dsn_untrusted: bool = option(
        parse_boolean, "true", reload=True,
        doc="If `rabbitmq-dsn` is set, also generate DSNs for mail from untrusted clients, whose envelope sender may "
            "be forged. `false` prevents this backscatter.")
    dsn_delay_after: int = option(
        parse_whole_seconds, "14400", unit="seconds", reload=True, rfc="RFC 3461 §4.1",
        doc="Send one delay notification after a message has been deferred this long, if the sender requested it.")
    idempotency_ttl: int = option(
        parse_whole_seconds, "86400", unit="seconds", reload=True,
        doc="How long to suppress further messages with the same `idempotency-key` and recipient.")
    delivery_connections_per_site: int = option(
        integer(1, 100_000), "20", reload=True,
        doc="Maximum concurrent connections per site (all domains that share the same MX hosts), across all "
            "processes (and all hosts, if `database-address` is PostgreSQL). An `mtaq throttle` rule overrides it.")
    delivery_messages_per_connection: int = option(
        integer(1, 1_000_000), "100", reload=True, doc="Maximum number of messages per connection.")
    delivery_max_recipients: int = option(
        integer(1, 1000), "100", reload=True, rfc="RFC 5321 §4.5.3.1.8, RFC 9422",
        doc="Maximum number of recipients per SMTP transaction. Identical messages for the same route are sent "
            "together, and each recipient still gets its own result. Set it to 1 to send every message separately.")
    delivery_idle: int = option(
        parse_whole_seconds, "5", unit="seconds", reload=True, doc="How long an idle connection is kept open.")
    delivery_timeouts: DeliveryTimeouts = option(
        parse_delivery_timeouts,
        "connect=30,banner=300,ehlo=300,tls=60,auth=60,mail=300,rcpt=300,data=120,block=180,dot=600",
        unit="phase=seconds pairs, `,`", reload=True, rfc="RFC 5321 §4.5.3.2", example="connect=10,banner=60",
        doc="Timeout for each SMTP phase. Phases that are not listed keep their defaults.")
    delivery_attempt_timeout: int = option(
        parse_whole_seconds, "1500", unit="seconds", reload=True,
        doc="Timeout for a whole delivery attempt, including fallback MX hosts. Once the message has been sent in "
            "full, the attempt also gets the `dot` timeout to wait for the reply. Keep this value below RabbitMQ's "
            "`consumer_timeout` (1800 by default).")
    delivery_allow_private: bool = option(
        parse_boolean, "false", reload=True,
        doc="Allow delivery to MX hosts that resolve to loopback, private or this server's own addresses. The "
            "configured smarthost and test sink are always allowed.")

    def __post_init__(self) -> None:
        """Fill in the smarthost's hostname and port from the provider preset if they are not set."""
        provider = load_smarthost_providers()[self.smarthost_provider] if self.smarthost_provider else None
        if provider is not None and self.smarthost is None:
            object.__setattr__(self, "smarthost", provider.host)
        if not self.smarthost_port:
            object.__setattr__(self, "smarthost_port", 25 if provider is None else provider.port)


@dataclass(frozen=True, kw_only=True)
class DnsOptions:
    """DNS resolvers, timeouts and caching."""

    dns_nameserver: tuple[HostPort, ...] = option(
        parse_nameservers, "", default_doc="the system resolvers", unit="IP addresses with optional port, `,`",
        example="192.0.2.53,[2001:db8::53]:5353", doc="Resolvers to use instead of those in /etc/resolv.conf.")
    dns_min_ttl: int = option(
        parse_seconds_or_zero, "60", unit="seconds", doc="Minimum time to cache an answer; 0 uses the published TTL.")
    dns_timeout: float = option(
        parse_fractional_seconds, "60", unit="seconds", doc="Timeout for a DNS lookup, including all retries.")
    dns_interval: float = option(
        parse_fractional_seconds, "3", unit="seconds", doc="Delay before an unanswered query is resent.")
    dns_attempts: int = option(integer(1, 100), "5", doc="Maximum number of queries per lookup.")
    dns_capacity: int = option(integer(1, 100_000), "100", doc="Maximum concurrent lookups per process.")
    dns_rotate: bool = option(parse_boolean, "true", doc="Distribute queries across the resolvers.")
    dns_trust_ad: bool = option(
        parse_boolean, "false", rfc="RFC 6840 §5.8",
        doc="Trust the resolvers' DNSSEC validation (the AD flag). Required for DANE. Enable it only for your own "
            "validating resolvers on a trusted network path, ideally on this host.")
