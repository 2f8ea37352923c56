"""The result of a TLS negotiation, for logs, metrics and TLS reports.

Many messages can share a session; ``domains`` ensures that it is counted once per domain.
"""

from __future__ import annotations

import ssl
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from mtaq.telemetry.metrics import counter

SESSIONS = counter(
    "mtaq_delivery_tls_sessions",
    "Outbound TLS handshakes, by policy and outcome (`ok` or the failure type).",
    ("policy", "outcome"),
)

ResultType = Literal[
    "starttls-not-supported",
    "certificate-host-mismatch",
    "certificate-expired",
    "certificate-not-trusted",
    "validation-failure",
    "tlsa-invalid",
    "dnssec-invalid",
    "sts-policy-fetch-error",
    "sts-policy-invalid",
    "sts-webpki-invalid",
]
"""TLS-RPT failure types (RFC 8460 §4.3)."""

PolicyType = Literal["tlsa", "sts", "no-policy-found"]
"""TLS-RPT policy types (RFC 8460 §4.4)."""

# OpenSSL, include/openssl/x509_vfy.h
_EXPIRED_CODES = {9, 10}  # not yet valid, expired
_NOT_TRUSTED_CODES = {2, 18, 19, 20, 21, 27, 28}  # unknown issuer, self-signed, untrusted, rejected
_NAME_MISMATCH_CODES = {62, 64}  # host name, IP address


class TlsProblem(NamedTuple):
    """Why a server failed TLS verification.

    Attributes:
        result_type: The TLS-RPT result type.
        text: A description for the operator.
    """

    result_type: ResultType
    text: str


class AppliedPolicy(NamedTuple):
    """The policy applied to a session.

    Attributes:
        type: The TLS-RPT policy type.
        strings: The policy text as shown in reports.
        patterns: MX patterns, for ``sts`` only.
    """

    type: PolicyType
    strings: tuple[str, ...] = ()
    patterns: tuple[str, ...] = ()


NO_POLICY = AppliedPolicy("no-policy-found")


@dataclass(eq=False, slots=True, kw_only=True)
class TlsSession:
    """A successful, failed or skipped TLS handshake.

    Attributes:
        applied_policy: The policy in force.
        mx_host: The MX hostname.
        mx_helo: The name in the server's greeting; empty if there was none.
        remote_ip: Empty if the server was not reached.
        local_ip: Empty if the server was not reached.
        failure: The failure type, or ``None`` on success.
        reason: A description of the failure.
        domains: Domains for which the session has been counted.
    """

    applied_policy: AppliedPolicy
    mx_host: str
    mx_helo: str = ""
    remote_ip: str = ""
    local_ip: str = ""
    failure: ResultType | None = None
    reason: str = ""
    domains: set[str] = field(default_factory=set)


def count_session(policy: str, session: TlsSession) -> TlsSession:
    """Count *session* in the metrics under its ``tls-policy`` label, and return it."""
    SESSIONS.labels(policy, session.failure or "ok").inc()
    return session


def classify_handshake_error(error: BaseException | None) -> ResultType:
    """Map a handshake error to its TLS-RPT result type."""
    if not isinstance(error, ssl.SSLCertVerificationError):
        return "validation-failure"
    code = error.verify_code
    if code in _EXPIRED_CODES:
        return "certificate-expired"
    if code in _NAME_MISMATCH_CODES:
        return "certificate-host-mismatch"
    return "certificate-not-trusted" if code in _NOT_TRUSTED_CODES else "validation-failure"
