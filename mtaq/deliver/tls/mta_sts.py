"""Parsing of MTA-STS TXT records and policies (RFC 8461).

Incomplete policies are rejected, but harmless deviations such as blank lines are tolerated so that the domain stays
protected. ``mta_sts_policies`` fetches and caches policies.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal, cast, get_args

from mtaq.model.dns import DnsAnswer, DnsStatus

Mode = Literal["enforce", "testing", "none"]
_MODES = get_args(Mode)

#: Larger ``max_age`` values are clamped to one year (RFC 8461 §3.2).
MAX_AGE_S = 31_557_600
#: RFC 8461 §3.3 recommends limiting the policy size.
MAX_POLICY_BYTES = 65_536
#: Maximum ``mx`` patterns per policy.
MAX_PATTERNS = 100

_RECORD_PREFIX = re.compile(rb"v=STSv1[ \t]*;", re.ASCII)
_TAG = re.compile(rb"[ \t]*([A-Za-z0-9][A-Za-z0-9_.-]{0,31})=([!-:<>-~]+)[ \t]*", re.ASCII)
_POLICY_ID_PATTERN = re.compile(rb"[A-Za-z0-9]{1,32}", re.ASCII)
_FIELD = re.compile(r"[ \t]*([A-Za-z0-9][A-Za-z0-9_.-]{0,31})[ \t]*:[ \t]*(.*?)[ \t]*", re.ASCII)
_LINE_END = re.compile(r"[\r\n]")
_BLANK_OR_COMMENT = re.compile(r"[ \t]*(#|$)")
_MAX_AGE_PATTERN = re.compile(r"[0-9]{1,10}", re.ASCII)
_LABEL = r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
_MX_PATTERN = re.compile(rf"(?=.{{1,253}}$)(\*\.)?{_LABEL}(\.{_LABEL})*", re.ASCII)


@dataclass(frozen=True, slots=True)
class StsPolicy:
    """An MTA-STS policy.

    Attributes:
        mode: ``none`` is equivalent to having no policy.
        mx: Lowercase patterns of the allowed MX hosts; may be empty only in mode ``none``.
        max_age_s: Lifetime, measured from when the policy was fetched.
    """

    mode: Mode
    mx: tuple[str, ...]
    max_age_s: int

    @property
    def lines(self) -> tuple[str, ...]:
        """The policy text as it appears in TLS reports (RFC 8460 §4.4)."""
        patterns = (f"mx: {pattern}" for pattern in self.mx)
        return ("version: STSv1", f"mode: {self.mode}", *patterns, f"max_age: {self.max_age_s}")

    def allows_host(self, host: str) -> bool:
        """Return whether the policy allows *host*; a wildcard covers only the first label (RFC 8461 §4.1)."""
        host = host.lower()
        return host in self.mx or f"*.{host.partition('.')[2]}" in self.mx


def parse_policy_id(answer: DnsAnswer) -> str | None:
    """Return the policy ID from ``_mta-sts.<domain>``, or ``None`` unless there is just one record (RFC 8461 §3.1)."""
    if answer.status is not DnsStatus.RECORDS:
        return None
    records = [record for strings in answer.records if _RECORD_PREFIX.match(record := b"".join(strings))]
    return _parse_record_id(records[0]) if len(records) == 1 else None


def _parse_record_id(record: bytes) -> str | None:
    fields = record.split(b";")[1:]
    if fields and not fields[-1].strip(b" \t"):
        fields.pop()
    tags = [_TAG.fullmatch(item) for item in fields]
    if not tags or None in tags:
        return None
    policy_ids = [item[2] for item in tags if item is not None and item[1] == b"id"]
    return policy_ids[0].decode() if policy_ids and _POLICY_ID_PATTERN.fullmatch(policy_ids[0]) else None


def parse_policy(text: bytes) -> StsPolicy:
    """Parse a policy (RFC 8461 §3.2), ignoring unknown fields and all but the first of duplicate fields.

    Blank lines, comments, any line ending, trailing dots in hostnames and uppercase modes are tolerated.

    Raises:
        ValueError: The policy is invalid.
    """
    if len(text) > MAX_POLICY_BYTES:
        raise ValueError(f"the policy is larger than {MAX_POLICY_BYTES} bytes")
    fields: dict[str, str] = {}
    patterns: list[str] = []
    for line in _LINE_END.split(text.decode("utf-8-sig")):
        if _BLANK_OR_COMMENT.match(line):
            continue
        field = _FIELD.fullmatch(line)
        if field is None:
            raise ValueError("malformed line; expected 'name: value'")
        if field[1] == "mx":
            patterns.append(field[2].lower().removesuffix("."))
        else:
            fields.setdefault(field[1], field[2])
    return _build_policy(fields, patterns)


def _build_policy(fields: dict[str, str], patterns: Sequence[str]) -> StsPolicy:
    if fields.get("version") != "STSv1":
        raise ValueError("the policy version is not STSv1")
    mode, max_age_text = fields.get("mode", "").lower(), fields.get("max_age", "")
    if mode not in _MODES:
        raise ValueError("mode must be enforce, testing or none")
    if not _MAX_AGE_PATTERN.fullmatch(max_age_text):
        raise ValueError("max_age is not a number of seconds")
    if len(patterns) > MAX_PATTERNS or not all(map(_MX_PATTERN.fullmatch, patterns)):
        raise ValueError("invalid mx pattern, or too many mx fields")
    if not patterns and mode != "none":
        raise ValueError("the mx field is missing")
    return StsPolicy(cast(Mode, mode), tuple(dict.fromkeys(patterns)), min(int(max_age_text), MAX_AGE_S))


def to_json(policy: StsPolicy) -> dict[str, Any]:
    """Serialize *policy* for the disk cache."""
    return {"mode": policy.mode, "mx": list(policy.mx), "max-age": policy.max_age_s}


def from_json(data: Any) -> StsPolicy:
    """Deserialize the output of ``to_json``.

    Raises:
        ValueError: The data is not a valid policy.
    """
    try:
        fields = {"version": "STSv1", "mode": data["mode"], "max_age": str(data["max-age"])}
        return _build_policy(fields, [str(pattern) for pattern in data["mx"]])
    except (KeyError, TypeError) as error:
        raise ValueError("invalid cached policy") from error
