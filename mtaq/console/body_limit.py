"""Reject oversized request bodies with 413, checking both ``Content-Length`` and the bytes actually read."""

from __future__ import annotations

from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from mtaq.console.auth.permissions import is_public
from mtaq.console.problems import problem_response
from mtaq.console.rules import imports

MAX_ANONYMOUS_BYTES = 16 * 1024
MAX_DEFAULT_BYTES = 1024 * 1024
#: Room for the JSON properties or form fields around a message or an uploaded file.
_OVERHEAD_BYTES = 64 * 1024


class BodyLimit:
    """ASGI middleware that limits the body size by path."""

    def __init__(self, app: ASGIApp, max_message_bytes: int) -> None:
        self._app = app
        self._limits = {
            "/api/v1/inject": max_message_bytes * 4 // 3 + _OVERHEAD_BYTES,  # base64
            "/api/v1/content": max_message_bytes * 4 // 3 + MAX_DEFAULT_BYTES,
            "/api/v1/suppressions/import": imports.MAX_UPLOAD_BYTES,
            "/suppressed/import": imports.MAX_UPLOAD_BYTES + _OVERHEAD_BYTES,
        }

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass the request on, unless its body is too large."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        path = scope["path"]
        max_bytes = MAX_ANONYMOUS_BYTES if is_public(path) else self._limits.get(path, MAX_DEFAULT_BYTES)
        detail = f"The request body is larger than the limit of {max_bytes:,} bytes."
        declared_length = Headers(scope=scope).get("content-length", "")
        if declared_length.isdecimal() and float(declared_length) > max_bytes:
            await problem_response(413, detail)(scope, receive, send)
            return
        received_bytes = 0

        async def receive_limited() -> Message:
            nonlocal received_bytes
            message = await receive()
            received_bytes += len(message.get("body", b""))
            if received_bytes > max_bytes:
                raise HTTPException(413, detail)
            return message

        await self._app(scope, receive_limited, send)
