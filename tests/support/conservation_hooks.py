"""SMTP hooks for the conservation test. Each adds a header that names it."""

from typing import Any


class PythonHook:
    """A native hook."""

    def message(self, message: Any) -> None:
        """Add the header."""
        message.content = b"X-Hook: python\r\n" + message.content


class AiosmtpdHook:
    """An aiosmtpd handler."""

    async def handle_DATA(self, server: Any, session: Any, envelope: Any) -> str:
        """Add the header, but only to a complete message."""
        if not envelope.content.endswith(b"The end\r\n"):
            return "554 the handler got no body"
        envelope.content = b"X-Hook: aiosmtpd\r\n" + envelope.content
        return "250 OK"
