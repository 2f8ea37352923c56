"""Decide whether an outbox message came from a trusted submitter. DKIM signing and bounces depend on this."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mtaq.config import Settings


def is_trusted(properties: Mapping[str, Any], settings: Settings | None = None) -> bool:
    """Return whether the submitter was trusted. Mail without ``connection`` was created locally and is trusted.

    JSON queued by older versions has no ``connection.trusted``. It is trusted if the client authenticated, or if
    *settings* allow its IP address to relay.
    """
    connection = properties.get("connection")
    if not isinstance(connection, Mapping) or not connection:
        return True
    if "trusted" in connection:
        return connection["trusted"] is True
    if connection.get("user"):
        return True
    return settings is not None and _may_relay(connection.get("remote-ip"), connection.get("local-port"), settings)


def is_sender_credible(properties: Mapping[str, Any], settings: Settings) -> bool:
    """Return whether the envelope sender is credible, so that a bounce to it is not backscatter."""
    if is_trusted(properties, settings):
        return True
    checks = properties.get("checks")
    return isinstance(checks, list) and any(
        isinstance(check, Mapping) and check.get("spf") == "pass" for check in checks
    )


def _may_relay(ip: object, port: object, settings: Settings) -> bool:
    options = settings.receive(port) if isinstance(port, int) else settings.reception
    if options.relay != "range" or options.smtp_range.covers_internet or not isinstance(ip, str):
        return False
    return options.smtp_range.contains(ip)
