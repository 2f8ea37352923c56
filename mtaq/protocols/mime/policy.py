"""Policies for Python's ``email`` package, which decode text as mtaq does and leave long URLs and message IDs literal.

The standard policies turn a word that does not fit in 78 characters into encoded-words, which mail software does not
decode in headers such as ``List-Unsubscribe`` and ``References`` (RFC 2047 §5).
"""

from __future__ import annotations

import email
from email.contentmanager import ContentManager, raw_data_manager
from email.message import EmailMessage, Message
from email.policy import EmailPolicy
from typing import Any, Final, cast

from mtaq.protocols.mime.charsets import decode, find_html_charset, find_message_charset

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


class _LenientContentManager(ContentManager):
    """Decodes text with ``charsets.decode``. Python's own decoding garbles unlabelled and mislabelled text."""

    def __init__(self, fallback_charset: str | None) -> None:
        super().__init__()
        self._fallback_charset = fallback_charset

    def get_content(self, msg: Message, *args: Any, **kw: Any) -> Any:
        if msg.get_content_maintype() != "text" or args or kw:
            return raw_data_manager.get_content(msg, *args, **kw)
        data = cast(bytes, msg.get_payload(decode=True) or b"")
        html_charset = find_html_charset(data) if msg.get_content_subtype() == "html" else None
        return decode(data, msg.get_content_charset(), fallback=html_charset or self._fallback_charset)

    def set_content(self, msg: Message, obj: Any, *args: Any, **kw: Any) -> Any:
        return raw_data_manager.set_content(msg, obj, *args, **kw)


def parse_email(content: bytes) -> EmailMessage:
    """Parse a message with ``SMTP_POLICY``, so that ``get_content`` returns the same text as ``Body``."""
    policy = SMTP_POLICY.clone(content_manager=_LenientContentManager(find_message_charset(content)))
    return cast(EmailMessage, email.message_from_bytes(content, policy=policy))
