"""Response models for DKIM keys, TLS certificates and source IPs."""

from __future__ import annotations

from datetime import datetime
from typing import Literal

from pydantic import Field, computed_field

from mtaq.console.schemas.common import DEPRECATED, Chip, Headline, ResponseModel

ReverseDns = Literal["ok", "ehlo_mismatch", "invalid", "private", "unknown"]
_REVERSE_DNS: dict[str, ReverseDns] = {
    "right": "ok", "differs": "ehlo_mismatch", "wrong": "invalid", "private": "private", "unknown": "unknown",
}  # fmt: skip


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


class SigningStatus(ResponseModel):
    """The status of DKIM keys and TLS certificates."""

    headline: Headline
    keys: list[KeyRow]
    certificates: list[CertificateRow]


class AddressRow(ResponseModel):
    """A source IP used for outbound mail."""

    ip: str
    ehlo_name: str
    """The EHLO name; empty if the system hostname is used."""
    state: Literal["right", "differs", "wrong", "private", "unknown"] = Field(json_schema_extra=DEPRECATED)
    """Deprecated; use `reverse_dns`."""
    chip: Chip
    text: str
    name: str
    looked_at: datetime | None
    pools: list[str]
    per_minute: int
    first_try: float | None
    """The fraction of first attempts that succeeded in the last hour."""
    warm_ups: list[Chip]

    @computed_field  # type: ignore[prop-decorator]  # mypy does not support decorated properties
    @property
    def reverse_dns(self) -> ReverseDns:
        """The reverse DNS status: `ok` if forward-confirmed and equal to the EHLO name, `ehlo_mismatch` if unequal."""
        return _REVERSE_DNS[self.state]


class AddressList(ResponseModel):
    """The source IPs and their reverse DNS status."""

    headline: Headline
    rows: list[AddressRow]
