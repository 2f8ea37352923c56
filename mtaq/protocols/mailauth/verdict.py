"""The results of authentication checks, as defined by RFC 8601.

Each check has its own result class, with ``to_json`` for ``checks[]`` and ``verdicts`` for Authentication-Results.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal, Protocol

AuthResult = Literal["none", "pass", "fail", "softfail", "neutral", "policy", "temperror", "permerror"]
"""The result keywords of RFC 8601 §2.7."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """One ``resinfo`` of Authentication-Results (RFC 8601 §2.2).

    Attributes:
        method: The authentication method, such as ``spf``.
        result: An RFC 8601 result keyword; unregistered methods define their own.
        reason: A human-readable explanation, if any.
        properties: Ordered ``ptype.property`` and value pairs, such as ``("smtp.mailfrom", "example.com")``.
    """

    method: str
    result: str
    reason: str | None = None
    properties: tuple[tuple[str, str], ...] = ()


class CheckResult(Protocol):
    """The interface of every check's result."""

    def to_json(self) -> Sequence[dict[str, Any]]:
        """Return this check's entries in ``checks[]``. DKIM has one per signature; other checks have one."""

    def verdicts(self) -> Sequence[Verdict]:
        """Return this check's Authentication-Results entries, in the same order as ``to_json``."""
