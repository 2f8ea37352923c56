"""Response models for DKIM keys, TLS certificates and source IPs."""

from __future__ import annotations

from datetime import datetime
from typing import Literal

from mtaq.console.schemas.common import Chip, Headline, ResponseModel


class KeyRow(ResponseModel):
    """A DKIM key and the status of its DNS record."""

    id: str
    """The DNS name of the TXT record."""
    domain: str
    selector: str
    algorithm: str
    signs: list[str]
    expires_at: datetime | None
    record: str
    """The record to publish, in zone file format."""
    state: Literal["found", "differs", "missing", "unknown"]
    """The status of the published record; `unknown` if the DNS lookup failed."""
    chip: Chip
    text: str
    looked_at: datetime | None


class CertificateRow(ResponseModel):
    """The TLS certificate of a listener."""

    path: str
    names: list[str]
    ends_at: datetime
    chip: Chip


class SigningAnswer(ResponseModel):
    """The status of DKIM keys and TLS certificates."""

    headline: Headline
    keys: list[KeyRow]
    certificates: list[CertificateRow]


class AddressRow(ResponseModel):
    """A source IP used for outbound mail."""

    ip: str
    ehlo_name: str
    """The EHLO name; empty if the system hostname is used."""
    state: Literal["right", "differs", "wrong", "private", "unknown"]
    """Reverse DNS status: `right` is forward-confirmed and matches EHLO; `differs` is only forward-confirmed."""
    chip: Chip
    text: str
    name: str
    looked_at: datetime | None
    pools: list[str]
    per_minute: int
    first_try: float | None
    """The fraction of first attempts that succeeded in the last hour."""
    warm_ups: list[Chip]


class AddressList(ResponseModel):
    """The source IPs and their reverse DNS status."""

    headline: Headline
    rows: list[AddressRow]
