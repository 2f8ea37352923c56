"""Options for late bounces, complaints and one-click unsubscribe."""

from __future__ import annotations

import re
from dataclasses import dataclass

from mtaq.config.addresses import HostPort, listen_address
from mtaq.config.option import option
from mtaq.config.values import optional, parse_boolean, parse_whole_seconds

#: Leaves room for ``+`` and the token in a local part of 64 bytes (RFC 5321 §4.5.3.1.1).
MAX_LOCAL_PART_LENGTH = 27
#: Leaves room for the token in a header line of 998 bytes.
MAX_URL_LENGTH = 150

_ADDRESS = re.compile(r"([a-z0-9_-]+(?:\.[a-z0-9_-]+)*)@[a-z0-9-]{1,63}(?:\.[a-z0-9-]{1,63})+")
_URL = re.compile(r"(?:https://[\w.-]+|http://(?:localhost|127\.0\.0\.1))(?::[0-9]+)?(?:/[\w.~/-]*)?", re.ASCII)


def parse_feedback_address(text: str) -> str:
    """Parse ``feedback-address`` into lowercase."""
    match = _ADDRESS.fullmatch(text.lower())
    if match is None or len(match[1]) > MAX_LOCAL_PART_LENGTH:
        raise ValueError(
            f"expected an ASCII address with at most {MAX_LOCAL_PART_LENGTH} letters, digits, dots, dashes or "
            "underscores before the @, such as bounces@feedback.example.org"
        )
    return match[0]


def parse_unsubscribe_url(text: str) -> str:
    """Parse ``unsubscribe-url``, and remove any trailing slash."""
    if _URL.fullmatch(text) is None or len(text) > MAX_URL_LENGTH:
        raise ValueError(
            f"expected an https:// URL of at most {MAX_URL_LENGTH} characters without a query, such as "
            "https://feedback.example.org/unsubscribe"
        )
    return text.rstrip("/")


# Formatting is off to keep each option compact. option() returns a dataclass field.
# fmt: off

@dataclass(frozen=True, kw_only=True)
class FeedbackOptions:
    """Bounces, complaints and unsubscribes that arrive after delivery. Give all hosts the same values."""

    feedback_address: str | None = option(
        optional(parse_feedback_address), "", example="bounces@feedback.example.org",
        doc="Gives outgoing mail a signed return path at this address and a header with the same token, so that late "
            "bounces and complaints can be verified. The domain's MX record must point to mtaq.")
    feedback_suppress: bool = option(
        parse_boolean, "false",
        doc="Suppress an external recipient of trusted mail: for 30 days after an unambiguous `bad-mailbox` bounce, "
            "and for that list or sender domain after a verified complaint.")
    feedback_age: int = option(
        parse_whole_seconds, "2592000", unit="seconds",
        doc="How long the envelope, tags and custom properties of sent mail are kept for verifying reports.")
    unsubscribe_url: str | None = option(
        optional(parse_unsubscribe_url), "", example="https://feedback.example.org/unsubscribe", rfc="RFC 8058",
        doc="Public URL of `unsubscribe-port`. Mail with the property `list` gets one-click unsubscribe links to it.")
    unsubscribe_port: HostPort | None = option(  # noqa: RUF009 - immutable
        optional(listen_address), "", unit="`[host:]port`", example="8486",
        doc="HTTP port on which the SMTP server's processes answer unsubscribe links; put an HTTPS proxy in front. "
            "Listens on loopback unless a host is given.")

    @property
    def is_enabled(self) -> bool:
        """Whether any of these features is on."""
        return bool(self.feedback_address or self.feedback_suppress or self.unsubscribe_url or self.unsubscribe_port)
