"""The built-in pipeline steps ``sanitize-html`` and ``parse-full``.

These wrap ``mtaq.protocols.mime``, and have the same timeouts and metrics as custom steps.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from mtaq.config.hooks import ParseFull, SanitizeHtml
from mtaq.hooks.code import HookBackend, HookPoint, HookResponse
from mtaq.hooks.json_text import estimate_content_size
from mtaq.hooks.threads import HookThreadPool
from mtaq.model.codec import decode_content, encode_content
from mtaq.protocols.mime.extract import extract_shared_fields
from mtaq.protocols.mime.sanitize import Level, sanitize_html

#: Parsing this much HTML takes about a millisecond; larger messages use a thread.
THREAD_THRESHOLD_BYTES = 16 * 1024


class BuiltinStep(HookBackend):
    """A pipeline step backed by a function that returns the properties to change."""

    needs_body = True

    def __init__(self, step: SanitizeHtml | ParseFull, *, threads: HookThreadPool) -> None:
        self.label = step.label
        self.points = frozenset(("pipeline",))
        self._threads = threads
        self._function = parse_step if isinstance(step, ParseFull) else partial(sanitize_step, level=step.level)

    async def call(self, point: HookPoint, data: Mapping[str, Any]) -> HookResponse:
        """Run the step, in a thread for large messages."""
        call = partial(self._function, data)
        changes = await self._threads.run(call) if estimate_content_size(data) > THREAD_THRESHOLD_BYTES else call()
        return HookResponse("accept", {"changes": changes} if changes else None)


def sanitize_step(message: Mapping[str, Any], *, level: Level) -> dict[str, Any]:
    """Return the changes that sanitize the HTML in *message*; empty if none are needed."""
    content = decode_content(message)
    sanitized_content = sanitize_html(content, level)
    if sanitized_content == content:
        return {}
    name, text = encode_content(sanitized_content)
    return {"mime": None, "mime-base64": None, name: text}


def parse_step(message: Mapping[str, Any]) -> dict[str, Any]:
    """Add the parsed body to ``extracted_fields``, keeping values set by other steps."""
    extracted_fields = extract_shared_fields(decode_content(message), message["envelope"], full=True)
    return {"extracted": {**(message.get("extracted") or {}), **extracted_fields}}
