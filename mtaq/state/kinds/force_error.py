"""Fail or defer mail to given recipients without sending it."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from mtaq.model.address import Address
from mtaq.state.control import LiveControl
from mtaq.state.entry import Entry, Kind, Row, digest, only_sender, only_tag, spelled, typed
from mtaq.state.patterns import AddressPatterns, kind_of_recipients
from mtaq.state.values import parse_count, parse_note, parse_recipients, plain_text

_STATUS = re.compile(r"[45]\.[0-9]{1,3}\.[0-9]{1,3}", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class ForcedError(Entry):
    """A simulated error reply, used instead of contacting the remote server.

    Attributes:
        status: An enhanced status code in the same class as *code*; defaults to ``4.0.0`` or ``5.0.0``.
    """

    pattern: str = typed(
        "", "RECIPIENTS", parse_recipients, "an address, a domain, or a wildcard: *.example.com, info*@example.com"
    )
    sender_domain: str | None = only_sender()
    tag: str | None = only_tag()
    code: int = typed("--code", "CODE", parse_count, "SMTP reply code, 400-599; 4xx is retried", required=True)
    status: str = typed("--status", "STATUS", None, "enhanced status code; default: 4.0.0 or 5.0.0", usually="")
    text: str = typed("--text", "TEXT", None, "the reply text", usually="refused by the operator")

    def _check(self) -> None:
        if not 400 <= self.code <= 599:
            raise ValueError(f"{self.code} is not an error code; expected a reply code from 400 to 599")
        status = self.status or f"{self.code // 100}.0.0"
        if not _STATUS.fullmatch(status) or status[0] != str(self.code)[0]:
            raise ValueError(f"{status!r} does not match {self.code}; expected a status like {self.code // 100}.7.1")
        self._set(status=status, text=parse_note(self.text, "the text"))

    def _id(self) -> str:
        return digest("forced-error", self.pattern, self.sender_domain, self.tag)


def forced_error_for(
    control: LiveControl, recipient: Address, *, sender_domain: str, tags: Sequence[str]
) -> ForcedError | None:
    """Return the most specific forced error for a message, or ``None``."""
    if "forced_errors" not in control.tables:
        return None
    found: Iterable[ForcedError] = control.tables["forced_errors"].matching(plain_text(recipient))
    holding = (
        error
        for error in found
        if error.sender_domain in (None, sender_domain) and (error.tag is None or error.tag in tags)
    )
    return next(control.in_force(holding), None)


class ForcedErrors:
    """An immutable index of forced errors."""

    def __init__(self, errors: Iterable[ForcedError]) -> None:
        self._errors = sorted(errors, key=lambda error: (_rank(error.pattern), error.id))
        self._patterns = AddressPatterns([(error.pattern, kind_of_recipients(error.pattern)) for error in self._errors])

    def matching(self, address: str) -> Iterable[ForcedError]:
        """Return the errors that match the normalized *address*, most specific first."""
        return (self._errors[index] for index in self._patterns.matching(address))


def _rank(pattern: str) -> tuple[int, int]:
    """Return a sort key: addresses, domains, domain wildcards, then other wildcards, longest first."""
    if kind_of_recipients(pattern) == "exact":
        return (0 if "@" in pattern else 1), 0
    return (3 if "@" in pattern else 2), -len(pattern)


def _row(error: ForcedError) -> Row:
    return {
        "recipients": error.pattern,
        "sender": spelled(error.sender_domain),
        "tag": error.tag,
        "reply": f"{error.code} {error.status} {error.text}",
    }


Kind(
    name="forced_errors",
    entry=ForcedError,
    table=ForcedErrors,
    verb="force-error",
    adding="fail or defer mail to these recipients with a fixed reply, without sending it",
    one="forced error",
    nothing="no forced errors",
    row=_row,
)
