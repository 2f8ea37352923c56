"""Compose SMTP TLS reports and the messages that carry them (RFC 8460).

The output is deterministic. Server names and ``rua`` destinations are untrusted and are sanitized here.
"""

from __future__ import annotations

import base64
import gzip
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from typing import Any, NamedTuple
from urllib.parse import unquote

import orjson

#: Maximum report destinations per domain.
MAX_DESTINATIONS = 5
#: Server names and failure reasons are truncated to this length.
MAX_TEXT_CHARS = 250

_RECORD_PREFIX = re.compile(rb"v=TLSRPTv1[ \t]*;", re.ASCII)
_RUA_PATTERN = re.compile(rb"[ \t]*rua[ \t]*=[ \t]*(.*?)[ \t]*", re.ASCII)
_MAILBOX = re.compile(r"[A-Za-z0-9!#$%&'*+/=?^_`{|}~.-]{1,64}@(?=.{1,253}$)[A-Za-z0-9-]+(\.[A-Za-z0-9-]+)*", re.ASCII)
_HTTPS_URI_PATTERN = re.compile(r"https://[!-~]{1,500}", re.ASCII | re.IGNORECASE)


class FailureDetail(NamedTuple):
    """A distinct session failure (RFC 8460 §4.3); unknown fields are empty."""

    result_type: str
    sending_ip: str = ""
    mx_host: str = ""
    mx_helo: str = ""
    receiving_ip: str = ""
    reason: str = ""

    def to_json(self, count: int) -> dict[str, Any]:
        """Return this failure as an entry in the report's ``failure-details`` array."""
        item = {
            "result-type": self.result_type,
            "sending-mta-ip": self.sending_ip,
            "receiving-mx-hostname": self.mx_host,
            "receiving-mx-helo": _sanitize_text(self.mx_helo),
            "receiving-ip": self.receiving_ip,
            "failed-session-count": count,
            "failure-reason-code": _sanitize_text(self.reason),
        }
        return {name: value for name, value in item.items() if value != ""}


@dataclass(slots=True)
class PolicyCount:
    """Session counts for one policy.

    Attributes:
        type: ``tlsa``, ``sts`` or ``no-policy-found``.
        strings: The policy text.
        patterns: The policy's MX patterns.
        successes: Number of successful sessions.
        failures: Number of sessions per distinct failure.
    """

    type: str
    strings: tuple[str, ...] = ()
    patterns: tuple[str, ...] = ()
    successes: int = 0
    failures: dict[FailureDetail, int] = field(default_factory=dict)

    def to_json(self, domain: str) -> dict[str, Any]:
        """Return these counts as an entry in the report's ``policies`` array."""
        policy: dict[str, Any] = {"policy-type": self.type, "policy-domain": domain}
        if self.strings:
            policy["policy-string"] = list(self.strings)
        if self.patterns:
            policy["mx-host"] = list(self.patterns)
        failed_count = sum(self.failures.values())
        item: dict[str, Any] = {
            "policy": policy,
            "summary": {"total-successful-session-count": self.successes, "total-failure-session-count": failed_count},
        }
        if self.failures:
            item["failure-details"] = [failure.to_json(count) for failure, count in sorted(self.failures.items())]
        return item


@dataclass(frozen=True, slots=True, kw_only=True)
class Submitter:
    """The reporting organization.

    Attributes:
        name: The reporting and signing domain, which is that of ``contact`` (RFC 8460 §5.3).
        contact: The ``From:`` address.
    """

    name: str
    contact: str


def parse_destinations(records: Iterable[Sequence[bytes]]) -> tuple[str, ...]:
    """Return the report destinations in the TXT records of ``_smtp._tls.<domain>`` (RFC 8460 §3).

    Each is an email address or an ``https://`` URL; unsupported schemes are ignored.
    """
    tlsrpt_records = [text for strings in records if _RECORD_PREFIX.match(text := b"".join(strings))]
    if len(tlsrpt_records) != 1:
        return ()
    rua_values = [match[1] for part in tlsrpt_records[0].split(b";")[1:] if (match := _RUA_PATTERN.fullmatch(part))]
    uris = rua_values[0].decode("ascii", "replace").split(",") if rua_values else []
    parsed_destinations = [_parse_destination(uri.strip(" \t")) for uri in uris[:MAX_DESTINATIONS]]
    return tuple(dict.fromkeys(destination for destination in parsed_destinations if destination))


def _parse_destination(uri: str) -> str:
    if uri[:7].lower() == "mailto:":
        address = unquote(uri[7:].partition("?")[0])
        return address if _MAILBOX.fullmatch(address) else ""
    return uri if _HTTPS_URI_PATTERN.fullmatch(uri) else ""


def compose_report(
    domain: str, day: datetime, policies: Iterable[PolicyCount], *, submitter: Submitter, report_id: str
) -> dict[str, Any]:
    """Build one day's TLS report for a domain (RFC 8460 §4.4). *day* is the start of that day in UTC."""
    start, end = _get_date_range(day)
    return {
        "organization-name": submitter.name,
        "date-range": {"start-datetime": f"{start:%Y-%m-%dT%H:%M:%SZ}", "end-datetime": f"{end:%Y-%m-%dT%H:%M:%SZ}"},
        "contact-info": submitter.contact,
        "report-id": report_id,
        "policies": [
            policy.to_json(domain) for policy in sorted(policies, key=lambda policy: (policy.type, policy.strings))
        ],
    }


def compose_mail(
    report: Mapping[str, Any], domain: str, recipient: str, *, day: datetime, now: datetime, submitter: Submitter
) -> bytes:
    """Compose the message that carries *report* to *recipient* (RFC 8460 §5.3).

    It has ``TLS-Required: No`` so that broken TLS cannot block its own report (RFC 8689 §5).
    """
    report_id, host = report["report-id"], submitter.name
    boundary = f"=_tlsrpt.{report_id}"
    lines = [
        f"From: <{submitter.contact}>",
        f"To: <{recipient}>",
        f"Subject: Report Domain: {domain}\r\n Submitter: {host}\r\n Report-ID: <{report_id}@{host}>",
        f"Date: {format_datetime(now.replace(microsecond=0))}",
        f"Message-ID: <{report_id}@{host}>",
        f"TLS-Report-Domain: {domain}",
        f"TLS-Report-Submitter: {host}",
        "TLS-Required: No",
        "Auto-Submitted: auto-generated",
        "MIME-Version: 1.0",
        f'Content-Type: multipart/report; report-type="tlsrpt";\r\n boundary="{boundary}"',
        "",
        f"--{boundary}",
        "Content-Type: text/plain; charset=us-ascii",
        "",
        f"This is an aggregate TLS report from {host}",
        f"for {domain}, covering {day:%Y-%m-%d} UTC (RFC 8460).",
        "",
        f"--{boundary}",
        *_render_attachment(
            report, f"{host}!{domain}!{_to_timestamp(day, 0)}!{_to_timestamp(day, 86_399)}!{report_id}.json.gz"
        ),
        f"--{boundary}--",
        "",
    ]
    return "\r\n".join(lines).encode("ascii")


def _render_attachment(report: Mapping[str, Any], name: str) -> list[str]:
    compressed_report = gzip.compress(orjson.dumps(report), mtime=0)
    return [
        "Content-Type: application/tlsrpt+gzip",
        "Content-Transfer-Encoding: base64",
        f'Content-Disposition: attachment;\r\n filename="{name}"',
        "",
        base64.encodebytes(compressed_report).decode().rstrip("\n").replace("\n", "\r\n"),
    ]


def _get_date_range(day: datetime) -> tuple[datetime, datetime]:
    start = day.astimezone(UTC)
    return start, start + timedelta(seconds=86_399)


def _to_timestamp(day: datetime, offset_s: int) -> int:
    return int(day.timestamp()) + offset_s


def _sanitize_text(text: str) -> str:
    return "".join(char if char.isprintable() else "?" for char in text[:MAX_TEXT_CHARS])
