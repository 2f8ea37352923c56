"""Per-port access control: who may connect, who may relay, and which extensions are offered.

This module does no I/O. A rejection is a ``Reply``, whose text is also the logged reason.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from mtaq.config import ReceiveOptions
from mtaq.config.queues import max_content_bytes
from mtaq.hooks.hook import Hook
from mtaq.hooks.pipeline import Pipeline
from mtaq.model.queue_message import BrokerState
from mtaq.model.reply import Reply
from mtaq.net.addresses import is_internal
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.server_options import SessionOptions
from mtaq.receive.auth.authenticator import Authenticator
from mtaq.receive.spam.filter import SpamFilter
from mtaq.rules.hostnames import Hostnames
from mtaq.rules.types.block import Block

if TYPE_CHECKING:
    from mtaq.receive.checks import CheckRunner

#: TLS handshake timeout, unless ``smtp-timeout`` is shorter.
HANDSHAKE_TIMEOUT_S = 30.0


def advertised_size(max_size_bytes: int, broker_max_bytes: int | None) -> int:
    """Return the SIZE to advertise (RFC 1870): the largest content that fits the broker once encoded.

    This assumes base64, which is used for non-UTF-8 content. Text consisting mostly of control characters or line
    breaks grows more, and may still be rejected with 552 after encoding.

    Args:
        max_size_bytes: ``smtp-maxsize``.
        broker_max_bytes: The broker's message size limit, if any.
    """
    if broker_max_bytes is None:
        return max_size_bytes
    return min(max_size_bytes, max_content_bytes(broker_max_bytes))


class PortPolicy:
    """The policy for connections on one port.

    Attributes:
        options: The port's options.
        port: The port number.
        authenticator: The SMTP AUTH authenticator, if any.
        hook: The ``smtp-hook``, if any.
        pipeline: The ``smtp-pipeline``, if any.
        needs_body: Whether large messages stay in memory for processing instead of streaming to the store.
        checks: The check runner, if any.
        spam: The spam filter, if any.
        scram_secret: A random key that all workers of a supervisor share.
    """

    def __init__(
        self,
        options: ReceiveOptions,
        *,
        port: int,
        hostnames: Hostnames,
        broker_max_bytes: int | None,
        starttls: bool,
        authenticator: Authenticator | None = None,
        hook: Hook | None = None,
        pipeline: Pipeline | None = None,
        checks: CheckRunner | None = None,
        spam: SpamFilter | None = None,
        local_authserv_ids: Collection[str] = (),
        scram_secret: bytes = b"",
    ) -> None:
        self.options = options
        self.port = port
        self.authenticator = authenticator
        self.hook = hook
        self.pipeline = pipeline
        self.needs_body = options.smtp_parse == "full" or any(
            processor and processor.needs_body for processor in (hook, pipeline)
        )
        self.checks = checks
        self.spam = spam
        self._relay_policy = options.relay
        self._local_authserv_ids = frozenset(local_authserv_ids)
        self.scram_secret = scram_secret
        self._hostnames = hostnames
        self._offers_starttls = starttls
        self._has_plaintext_auth = bool(options.smtp_auth_plaintext_range)
        self._max_size_bytes = advertised_size(options.smtp_maxsize, broker_max_bytes)
        self._range_is_trusted = not options.smtp_range.covers_internet and self.may_relay(authenticated=False)
        self._session_options: dict[tuple[str, bool, bool], SessionOptions] = {}

    @property
    def handshake_timeout_s(self) -> float:
        """The TLS handshake timeout."""
        return min(HANDSHAKE_TIMEOUT_S, float(self.options.smtp_timeout))

    def check_connection(
        self, remote_ip: str, broker: BrokerState, *, block: Block | None = None, skip_range_check: bool = False
    ) -> Reply | None:
        """Return a rejection if the client may not connect, otherwise ``None``.

        If *skip_range_check* is true, the client's IP is not checked against ``smtp-range``.

        An automatically created block gives a transient rejection, because legitimate clients may share the IP address
        and a permanent rejection would bounce their mail.
        """
        block = block if self.options.smtp_protection else None
        if block is not None and not block.automatic:
            return codes.BLOCKED
        if not skip_range_check and not self.options.smtp_range.contains(remote_ip):
            return codes.NOT_ALLOWED
        if block is not None:
            return codes.TEMPORARILY_BLOCKED
        if broker is not BrokerState.UP:
            return codes.UNAVAILABLE
        return None

    def check_relay(self, *, is_local: bool, authenticated: bool) -> Reply | None:
        """Return a rejection if relaying to the recipient is not allowed, otherwise ``None``."""
        relay_policy = self._relay_policy
        if is_local or relay_policy == "range" or (relay_policy == "authenticated" and authenticated):
            return None
        return codes.AUTH_REQUIRED if relay_policy == "authenticated" else codes.RELAY_DENIED

    def may_relay(self, *, authenticated: bool) -> bool:
        """Return whether a client within ``smtp-range`` may send to non-local addresses."""
        return self.check_relay(is_local=False, authenticated=authenticated) is None

    def is_internal_client(self, remote_ip: str, *, authenticated: bool) -> bool:
        """Return whether the client is authenticated or on one of the operator's networks.

        Only these clients are offered DSN, because others could abuse it to send mail to third parties. Likewise, only
        their content is repaired, because repairing untrusted content could enable SMTP smuggling.
        """
        return authenticated or self._range_is_trusted or self.options.smtp_extract_range.contains(remote_ip)

    def is_trusted(self, remote_ip: str, *, authenticated: bool) -> bool:
        """Return whether the client is authenticated or may relay, so that its mail may be DKIM-signed and bounced.

        An open relay trusts only clients on private networks.
        """
        return authenticated or self._range_is_trusted or (self._relay_policy == "range" and is_internal(remote_ip))

    def hostname(self, local_ip: str) -> str:
        """Return the hostname that the server uses for connections to the given local IP.

        The name configured for the IP takes precedence, then the port's ``smtp-hostname``, then the detected hostname.
        """
        return (
            self._hostnames.configured_name(local_ip)
            or self.options.smtp_hostname
            or self._hostnames.resolved_name(local_ip)
        )

    def authserv_id(self, hostname: str) -> str:
        """Return our authserv-id for Authentication-Results, defaulting to *hostname*."""
        return self.options.smtp_authserv_id or hostname

    def authserv_ids(self, hostname: str) -> frozenset[str]:
        """Return every authserv-id that identifies this instance."""
        return self._local_authserv_ids | {hostname, self.authserv_id(hostname)}

    def session_options(self, local_ip: str, remote_ip: str, *, authenticated: bool) -> SessionOptions:
        """Return the extensions and limits for a session with this client."""
        plaintext_auth = self._has_plaintext_auth and self.options.smtp_auth_plaintext_range.contains(remote_ip)
        cache_key = (
            self.hostname(local_ip),
            self.is_internal_client(remote_ip, authenticated=authenticated),
            plaintext_auth,
        )
        cached_options = self._session_options.get(cache_key)
        if cached_options is None:
            hostname, is_internal_client, _ = cache_key
            options = self.options
            cached_options = self._session_options[cache_key] = SessionOptions(
                hostname=hostname,
                max_size_bytes=self._max_size_bytes,
                max_recipients=self.options.smtp_max_recipients,
                strict_addresses=self.options.smtp_validate_address == "strict",
                bare_senders=self.options.smtp_sender_domain == "any",
                bare_recipients=self.options.smtp_recipient_domain == "any",
                starttls=self._offers_starttls,
                timeout_s=self.options.smtp_timeout,
                auth_mechanisms=self._list_auth_mechanisms(),
                plaintext_auth=plaintext_auth,
                dsn=is_internal_client and options.dsn_advertise,
                repairs=tuple(repair for repair in options.smtp_repair if is_internal_client or repair != "line-ends"),
                lenient="commands" in options.smtp_repair,
                require_brackets=options.smtp_validate_address != "loose",
                requiretls=True,
                limits=True,
                intercepted_commands=self.hook.commands if self.hook is not None else frozenset(),
                scram_secret=self.scram_secret,
            )
        return cached_options

    def _list_auth_mechanisms(self) -> tuple[str, ...]:
        if self.authenticator is None:
            return ()
        return ("PLAIN", "LOGIN", "SCRAM-SHA-256") if self.authenticator.supports_scram else ("PLAIN", "LOGIN")

    def mapped_ips(self, local_ip: str) -> tuple[str, ...]:
        """Return the source IPs from which to deliver mail that was received on *local_ip*.

        The result is that same IP if ``smtp-mappable-ips`` allows it, and empty otherwise.
        """
        options = self.options
        if options.smtp_mappable_ips.contains(local_ip) and not options.smtp_unmappable_ips.contains(local_ip):
            return (local_ip,)
        return ()
