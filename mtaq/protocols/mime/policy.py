"""A policy for Python's ``email`` package that leaves long URLs and message IDs in headers literal.

The standard policies turn a word that does not fit in 78 characters into encoded-words, which mail software does not
decode in headers such as ``List-Unsubscribe`` and ``References`` (RFC 2047 §5).
"""

from __future__ import annotations

from email.policy import EmailPolicy
from typing import Any, Final

#: RFC 5322 §2.1.1
_MAX_LINE_LENGTH = 998
#: Free text and parameters, which have a valid encoding for long words.
_ENCODABLE_HEADERS = ("subject", "content-type", "content-disposition")


class LiteralPolicy(EmailPolicy):
    """Allows longer lines in a header that has a long word."""

    def fold(self, name: str, value: Any) -> Any:
        """Return a header as text."""
        return self._choose_policy(name, value).fold(name, value)

    def fold_binary(self, name: str, value: Any) -> bytes:
        """Return a header as bytes."""
        return self._choose_policy(name, value).fold_binary(name, value)

    def _choose_policy(self, name: str, value: Any) -> EmailPolicy[Any]:
        room = (self.max_line_length or _MAX_LINE_LENGTH) - len(name) - len(": ")
        has_long_word = any(len(word) > room and word.isascii() for word in str(value).split())
        if has_long_word and name.lower() not in _ENCODABLE_HEADERS:
            return EmailPolicy(**vars(self) | {"max_line_length": _MAX_LINE_LENGTH})
        return EmailPolicy(**vars(self))


#: Like ``email.policy.SMTP``, but also writes parsed headers back unchanged.
SMTP_POLICY: Final[EmailPolicy[Any]] = LiteralPolicy(linesep="\r\n", refold_source="none")
