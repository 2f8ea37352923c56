"""Inbound SMTP options."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from mtaq.config.addresses import (
    parse_host_or_ip,
    parse_ip_addresses,
    parse_mappable_ranges,
    parse_port,
    parse_ports,
    parse_ranges,
    parse_smtp_name,
)
from mtaq.config.hooks import HookTarget, Step, mask_hooks, parse_hook, parse_hook_timeout, parse_pipeline
from mtaq.config.logins import AuthBackendConfig, mask_auth_backends, parse_auth_backends
from mtaq.config.mailboxes import Archive, parse_archive, parse_envelope_senders, parse_tag_list, validate_cipher_string
from mtaq.config.message_checks import (
    Check,
    RecipientClass,
    RejectingCheck,
    Repair,
    auth_results,
    checks,
    parse_rejecting_checks,
    parse_repairs,
    parse_service_url,
)
from mtaq.config.option import option
from mtaq.config.process import derive_smtp_memory
from mtaq.config.ranges import IpRanges
from mtaq.config.values import (
    choice,
    integer,
    optional,
    parse_absolute_path,
    parse_boolean,
    parse_byte_count,
    parse_seconds_or_zero,
    parse_whole_seconds,
)
from mtaq.model.address import Address

Strictness = Literal["strict", "loose"]
EnvelopeSyntax = Literal["strict", "common", "loose"]
MinTlsVersion = Literal["1.0", "1.1", "1.2", "1.3"]
DomainRequirement = Literal["any", "qualified", "resolvable"]
RelayPolicy = Literal["authenticated", "range", "none"]
ExtractMode = Literal["true", "false", "trusted", "relay"]
ParseMode = Literal["none", "headers", "full"]

_parse_relay_policy: Callable[[str], RelayPolicy] = choice("authenticated", "range", "none")


def extract_mode(text: str) -> ExtractMode:
    """Parse a boolean, ``trusted`` or ``relay``."""
    if text.lower() == "trusted":
        return "trusted"
    if text.lower() == "relay":
        return "relay"
    try:
        return "true" if parse_boolean(text) else "false"
    except ValueError:
        raise ValueError(f"{text!r} is not valid; expected true, false, trusted or relay") from None


def _parse_delimiters(text: str) -> str:
    if text.strip("!#$%&'*+-./=?^_`{|}~"):
        raise ValueError(f"{text!r} is not valid; expected one or more punctuation characters, such as + or +-")
    return text


# Formatting is off to keep each option compact. option() returns a dataclass field.
# fmt: off
# ruff: noqa: RUF009

@dataclass(frozen=True, kw_only=True)
class ListenOptions:
    """Ports and connection limits."""

    smtp_port: tuple[int, ...] = option(
        parse_ports, "25", unit="ports and ranges, `,`", example="25,2525,1024-1026",
        doc="Plaintext SMTP ports; STARTTLS is offered when a certificate is set. May be empty.")
    smtp_secure_port: tuple[int, ...] = option(
        parse_ports, "", unit="ports and ranges, `,`", rfc="RFC 8314 §3.3", example="465",
        doc="Implicit TLS (SMTPS) ports. Requires `smtp-certificate` and `smtp-key`.")
    smtp_connections: int = option(
        integer(1, 1_000_000), "1000",
        doc="Maximum concurrent connections, inbound and outbound combined, across all processes of the instance.")
    smtp_connections_in: int | None = option(
        optional(integer(1, 1_000_000)), "", default_doc="`smtp-connections`", example="750",
        doc="Maximum concurrent inbound connections. The rest of `smtp-connections` is reserved for delivery.")
    smtp_connections_out: int | None = option(
        optional(integer(1, 1_000_000)), "", default_doc="`smtp-connections`", example="750",
        doc="Maximum concurrent outbound connections. Further mail waits for a free connection.")
    smtp_connections_wait: int = option(
        integer(0, 300), "5", unit="seconds",
        doc="How long a client over the connection limit waits for a free slot before getting `421 4.7.0`.")
    smtp_memory: int = option(
        parse_byte_count, derive_smtp_memory, unit="bytes", example="256MB",
        default_doc="256MB, or a quarter of the container's memory limit if that is less",
        doc="Memory limit for incoming message content, divided evenly among the SMTP server processes. At the "
            "limit, new messages wait, and get `452 4.3.1` if the wait times out.")


@dataclass(frozen=True, kw_only=True)
class ReceiveOptions:
    """SMTP sessions, access control and size limits.

    Source IP mapping is included because the SMTP server writes the mapped IP into the message.
    """

    smtp_ip: tuple[str, ...] = option(
        parse_ip_addresses, "", default_doc="all addresses", unit="IP addresses, `;`", per_port=True,
        example="192.0.2.10;2001:db8::10",
        doc="Local IP addresses to listen on, IPv4 and IPv6.")
    smtp_hostname: str | None = option(
        optional(parse_smtp_name), "", per_port=True, reload=True, rfc="RFC 5321 §4.3.1", example="mail.example.com",
        default_doc="reverse DNS of the local IP, then the system hostname",
        doc="Hostname used in the banner, the EHLO reply and the Received header.")
    smtp_range: IpRanges = option(
        parse_ranges, "", unit="networks, `;`", per_port=True, reload=True,
        aliases=("smtp-ranges",), example="127.0.0.0/8;192.168.0.0/16",
        doc="Networks allowed to connect. Other clients get `554 5.7.1` and are disconnected. If empty, all "
            "clients are rejected.")
    smtp_proxy: IpRanges = option(
        parse_ranges, "", unit="networks, `;`", reload=True, example="192.0.2.5",
        doc="Trusted proxies that use the PROXY protocol, version 1 or 2. The addresses in the header are used "
            "for `smtp-range`, limits, IP mapping, logs and JSON. A proxy connection without the header is "
            "closed. Other clients that send the header get an SMTP syntax error.")
    smtp_connections_per_ip: int = option(
        integer(1, 1_000_000), "100", per_port=True, reload=True,
        doc="Maximum concurrent connections per client IP (per /64 for IPv6), across all ports and processes. "
            "Further connections get `421 4.7.0`.")
    smtp_rate_per_ip: int | None = option(
        optional(integer(1, 1_000_000)), "", default_doc="unlimited", per_port=True, reload=True, example="600",
        doc="Maximum messages per client IP (per /64 for IPv6) in any 60 seconds, across all ports and processes. "
            "Bursts are allowed; further messages get `450 4.7.1`.")
    smtp_certificate: str | None = option(
        optional(parse_absolute_path), "", per_port=True, rfc="RFC 3207", example="/etc/mtaq/mail.example.com.pem",
        doc="PEM file with the TLS certificate and its chain. A renewed file is reloaded within a second; "
            "changing the path requires a restart.")
    smtp_key: str | None = option(
        optional(parse_absolute_path), "", per_port=True, aliases=("smtp-privatekey",),
        example="/etc/mtaq/mail.example.com.key",
        doc="PEM file with the private key for `smtp-certificate`, without a passphrase.")
    smtp_ciphers: str | None = option(
        optional(validate_cipher_string), "", per_port=True, reload=True, default_doc="OpenSSL's default",
        example="ECDHE+AESGCM:ECDHE+CHACHA20",
        doc="OpenSSL cipher string for TLS 1.2 and older. It does not affect TLS 1.3.")
    smtp_tls_min: MinTlsVersion = option(
        choice("1.0", "1.1", "1.2", "1.3"), "1.2", per_port=True, reload=True, rfc="RFC 8996",
        doc="Minimum TLS version. `1.0` and `1.1` are insecure and also enable weak ciphers; use them only on a "
            "separate port for legacy devices.")
    smtp_tls_client_ca: str | None = option(
        optional(parse_absolute_path), "", per_port=True, reload=True, rfc="RFC 8446 §4.3.2",
        example="/etc/mtaq/clients-ca.pem",
        doc="PEM file of CAs for client certificate authentication. A client with a certificate from one of these "
            "CAs is authenticated. Clients without a certificate can still connect; a certificate from another "
            "CA fails the handshake. Reloaded like `smtp-certificate`.")
    smtp_auth: tuple[AuthBackendConfig, ...] = option(
        parse_auth_backends, "", unit="space-separated backends, tried in order", per_port=True, reload=True,
        secret=mask_auth_backends, rfc="RFC 4954", example="file:///etc/mtaq/users",
        doc="SMTP AUTH backends: `hardcoded://user:password,…`, `file:///path`, `exec:///path`, "
            "`http(s)://host/path`, `ldap(s)://host:port/base_dn`, `radius://identifier:secret@host:port`, "
            "`users://name,pattern*`. AUTH is offered only over TLS, so the port needs a certificate, unless "
            "`smtp-auth-plaintext-range` is set.")
    smtp_auth_plaintext_range: IpRanges = option(
        parse_ranges, "", unit="networks, `;`", per_port=True, reload=True,
        example="192.168.20.0/24",
        doc="Networks whose clients may use SMTP AUTH without TLS, for legacy devices. Their passwords cross the "
            "network unencrypted.")
    smtp_auth_failures: int = option(
        integer(1, 1_000_000), "5", reload=True,
        doc="Number of failed logins within 10 minutes after which a client IP gets `421 4.7.0` for that username. "
            "If each of those attempts used different credentials, the whole IP is blocked for 10 minutes.")
    smtp_auth_required: bool = option(
        parse_boolean, "false", per_port=True, reload=True, rfc="RFC 6409 §4.3",
        doc="Require authentication for all mail, even to local addresses; other clients get `530 5.7.0` at MAIL. "
            "Intended for the submission ports, 587 and 465.")
    smtp_enabled: bool = option(
        parse_boolean, "true", per_port=True,
        doc="Set to `false` to disable a port: `smtp-enabled@2525: false`.")
    smtp_relay: RelayPolicy | None = option(
        optional(_parse_relay_policy), "", per_port=True, reload=True,
        default_doc="`authenticated` if `smtp-auth` or `smtp-tls-client-ca` is set, otherwise `range`",
        doc="Clients that may relay to non-local addresses: `authenticated` (others get `530 5.7.0`), `range` "
            "(every client in `smtp-range`) or `none` (`550 5.7.1`).")
    smtp_validate_address: EnvelopeSyntax = option(
        choice("strict", "common", "loose"), "common", per_port=True, reload=True,
        rfc="RFC 5321 §4.1.2, RFC 6531 §3.3",
        doc="Syntax check for envelope addresses. `common` accepts any local part of up to 512 bytes, one `@` and "
            "a valid domain; `loose` also accepts addresses without angle brackets; `strict` accepts only "
            "RFC-compliant local parts of up to 64 bytes. Addresses with control characters, `<` or `>` are "
            "always rejected.")
    smtp_repair: tuple[Repair, ...] = option(
        parse_repairs, "all", unit="keywords, `,`", per_port=True, reload=True, example="long-lines,bcc",
        doc="Repairs to apply to malformed mail, logged in the `repaired` field: `all`, `none`, or any of "
            "`line-ends`, `long-lines`, `blank-line`, `from`, `to`, `date`, `message-id`, `bcc` and `commands`. "
            "Only `long-lines`, `bcc` and `commands` apply to untrusted clients.")
    smtp_sender_domain: DomainRequirement = option(
        choice("any", "qualified", "resolvable"), "qualified", per_port=True, reload=True, rfc="RFC 5321 §2.3.5",
        doc="How to validate the envelope sender's domain. `any` accepts everything; `qualified` requires a domain "
            "(except for `postmaster`); `resolvable` requires MX, A or AAAA records (`550 5.1.8`, or `451 4.4.3` "
            "on a DNS failure).")
    smtp_recipient_domain: DomainRequirement = option(
        choice("any", "qualified", "resolvable"), "qualified", per_port=True, reload=True, rfc="RFC 5321 §2.3.5",
        doc="How to validate recipient domains, as for `smtp-sender-domain`. Invalid ones get `550 5.1.2`.")
    smtp_recipient_delimiter: str = option(
        _parse_delimiters, "", default_doc="none", reload=True, rfc="RFC 5233", example="+",
        doc="Characters that start an address extension. With `+`, `support+billing@example.com` is local if "
            "`support@example.com` is. The recipient keeps its extension.")
    smtp_probe_senders: tuple[Address, ...] = option(
        parse_envelope_senders, "", unit="addresses, `;`", reload=True, example="double-bounce@relay.example.com",
        doc="Envelope senders used for address verification probes. They skip the sender checks and the sender "
            "hook. RCPT is answered normally, but DATA gets `554 5.7.1`.")
    smtp_maxsize: int = option(
        parse_byte_count, "100MB", unit="bytes", per_port=True, reload=True, rfc="RFC 1870",
        doc="Maximum message size, advertised with SIZE; larger messages get `552 5.3.4`. The advertised size is "
            "reduced if the encoded message would exceed `rabbitmq-maxsize`.")
    smtp_max_recipients: int = option(
        integer(1, 1_000_000), "1000", per_port=True, reload=True, rfc="RFC 5321 §4.5.3.1.8",
        doc="Maximum recipients per transaction; further recipients get `452 4.5.3`.")
    smtp_protection: bool = option(
        parse_boolean, "true", per_port=True, reload=True,
        doc="Reject clients on the blocklist (`mtaq block`) with `554 5.7.1`, and automatically block clients with "
            "`421 4.7.0` for 10 minutes after failed logins (`smtp-auth-failures`) or repeated protocol abuse.")
    smtp_timeout: int = option(
        parse_whole_seconds, "300", unit="seconds", per_port=True, reload=True, rfc="RFC 5321 §4.5.3.2.7",
        doc="Idle timeout. The session is closed with `421 4.4.2`.")
    smtp_session_timeout: int = option(
        parse_whole_seconds, "3600", unit="seconds", per_port=True, reload=True,
        doc="Maximum session duration, so that slow clients cannot hold a connection forever.")
    smtp_greeting_delay: float = option(
        parse_seconds_or_zero, "0", unit="seconds", per_port=True, reload=True, rfc="RFC 5321 §4.3.1", example="2",
        doc="Delay before the greeting, to detect clients that send commands too early; they get `554 5.5.1`. Not "
            "applied on `smtp-secure-port` or behind a proxy. If 0, a client is rejected only if it has already sent "
            "data by the time its connection is accepted.")
    smtp_max_hops: int = option(
        integer(1, 1000), "50", reload=True, rfc="RFC 5321 §6.3",
        doc="Maximum number of Received headers. A message with more is rejected as a mail loop with `554 5.4.6`.")
    smtp_tags: tuple[str, ...] = option(
        parse_tag_list, "", unit="tags, `,`", per_port=True, reload=True, example="newsletter,customer-9",
        doc="Tags added to every received message.")
    smtp_archive: Archive | None = option(
        optional(parse_archive), "", per_port=True, example="journal@archive.example.com",
        doc="Archive a copy of every accepted message. If the value is an email address, it is added as an extra "
            "recipient, without DSNs. A value without `@` names a queue, which receives each recipient's JSON. "
            "The value without a port also applies to the HTTP API and `mtaq inject`.")
    smtp_extract: ExtractMode = option(
        extract_mode, "true", per_port=True, reload=True, example="trusted",
        doc="Handling of `x-mq-*` headers. `true` converts them to JSON properties and removes them. `trusted` "
            "does so only for authenticated clients and those in `smtp-extract-range`; for other clients they are "
            "removed and ignored. `relay` also trusts clients that may relay. `false` leaves them in the message.")
    smtp_extract_range: IpRanges = option(
        parse_ranges, "", unit="networks, `;`", per_port=True, reload=True,
        example="192.168.0.0/16",
        doc="Clients whose `x-mq-*` headers are honored without authentication under `smtp-extract: trusted`.")
    smtp_parse: ParseMode = option(
        choice("none", "headers", "full"), "headers", per_port=True, reload=True,
        doc="How much of the message to parse into `extracted`: `none`, `headers`, or `full`, which adds the text "
            "and HTML bodies and attachment metadata.")
    smtp_check: tuple[Check, ...] = option(
        checks, "", unit="keywords, `,`", per_port=True, reload=True, rfc="RFC 8601", example="spf,dkim,dmarc,spam",
        doc="Checks to run on each received message: `spf`, `dkim`, `dmarc`, `arc`, `iprev` and `spam`. Results "
            "are recorded in `checks`; use `smtp-check-reject` to reject mail.")
    smtp_check_reject: tuple[RejectingCheck, ...] = option(
        parse_rejecting_checks, "", unit="keywords, `,`", per_port=True, reload=True, rfc="RFC 7372",
        example="dmarc,spam",
        doc="Checks that reject a message: `spf` (result `fail`: `550 5.7.23`), `dmarc` (failure under a reject "
            "policy: `550 5.7.1`) and `spam` (over the threshold: `550 5.7.1`). Authenticated clients are exempt "
            "from `spf` and `dmarc`.")
    smtp_check_exempt_range: IpRanges = option(
        parse_ranges, "", unit="networks, `;`", per_port=True, reload=True, example="127.0.0.0/8;172.16.0.0/12",
        doc="Clients that are exempt from `spf` and `dmarc` rejections without authentication, such as your own "
            "applications.")
    smtp_auth_results: tuple[RecipientClass, ...] = option(
        auth_results, "", unit="keywords, `,`", per_port=True, reload=True, rfc="RFC 8601 §2", example="local",
        doc="Add an Authentication-Results header for `local` recipients, `nonlocal` recipients or both. Incoming "
            "headers that claim to be from this server are always removed.")
    smtp_received_spf: bool = option(
        parse_boolean, "false", per_port=True, reload=True, rfc="RFC 7208 §9.1",
        doc="Also add a Received-SPF header for the recipients selected by `smtp-auth-results`.")
    smtp_authserv_id: str | None = option(
        optional(parse_smtp_name), "", reload=True, default_doc="the session's hostname", rfc="RFC 8601 §2.5",
        example="mx1.example.com",
        doc="This server's identifier in Authentication-Results. Incoming headers with this identifier or any "
            "port's `smtp-hostname` are removed, so servers that relay to each other need different names.")
    spamassassin_host: str = option(
        parse_host_or_ip, "localhost", reload=True, doc="Host running SpamAssassin's spamd, used for the `spam` check.")
    spamassassin_port: int = option(parse_port, "783", reload=True, doc="Port of SpamAssassin's spamd.")
    rspamd_address: str | None = option(
        optional(parse_service_url), "", reload=True, secret=mask_hooks, example="http://localhost:11333",
        doc="`http(s)://host:port` of Rspamd's normal worker. When set, the `spam` check uses Rspamd instead of spamd.")
    smtp_hook: HookTarget | None = option(
        optional(parse_hook), "", per_port=True, reload=True, secret=mask_hooks,
        example="exec:///usr/local/lib/mtaq/decide",
        doc="Hook that accepts or rejects senders, recipients and messages: `python://module:object`, "
            "`exec:///path` or `http(s)://host/path`. If the hook does not respond, the client gets `451 4.7.1`.")
    smtp_pipeline: tuple[Step, ...] = option(
        parse_pipeline, "", unit="steps, `,`", per_port=True, reload=True, secret=mask_hooks,
        example="sanitize-html=basic,parse-full",
        doc="Steps to run, in order, on each accepted message before it is queued; each can modify or drop it. "
            "Built in: `sanitize-html`, optionally with a level (`sanitize-html=strict|basic|relaxed`, default "
            "`basic`), and `parse-full`. Custom steps use the `smtp-hook` syntax.")
    smtp_hook_timeout: float = option(
        parse_hook_timeout, "10", unit="seconds", per_port=True, reload=True, rfc="RFC 5321 §4.5.3.2",
        doc="Timeout for each hook call and pipeline step, up to 300 seconds.")
    smtp_mappable_ips: IpRanges = option(
        parse_mappable_ranges, "non-loopback", unit="networks, `;`", reload=True,
        example="192.0.2.0/24;2001:db8::/64",
        doc="Mail received on a local IP in these networks is sent from the same IP, which is recorded in the "
            "message's `ips`. `non-loopback` means every address except 127.0.0.0/8 and ::1; empty disables "
            "mapping. A process that cannot bind the IP logs this and uses `smtp-default-ips`, unless another host "
            "in the cluster is known to have that IP, now or in the past.")
    smtp_unmappable_ips: IpRanges = option(
        parse_ranges, "", unit="networks, `;`", reload=True, example="192.0.2.28",
        doc="Networks excluded from `smtp-mappable-ips`.")
    dsn_advertise: bool = option(
        parse_boolean, "true", reload=True, rfc="RFC 3461",
        doc="Advertise the DSN extension to trusted clients: those that are authenticated, are in "
            "`smtp-extract-range`, or may relay from an `smtp-range` that does not cover the Internet.")

    @property
    def relay(self) -> RelayPolicy:
        """The effective ``smtp_relay`` policy, with its default resolved."""
        if self.smtp_relay is not None:
            return self.smtp_relay
        return "authenticated" if self.smtp_auth or self.smtp_tls_client_ca else "range"
