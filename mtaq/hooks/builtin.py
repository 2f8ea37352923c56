"""The built-in pipeline steps ``sanitize-html`` and ``parse-full``.

These wrap ``mtaq.mime``, and have the same timeouts and metrics as custom steps.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from mtaq.config.hooks import ParseFull, SanitizeHtml
from mtaq.hooks.code import HookCode, Point, Said
from mtaq.hooks.json_text import size_of
from mtaq.hooks.threads import Threads
from mtaq.mime.extract import extracted_shared
from mtaq.mime.sanitize import Level, sanitize_html
from mtaq.model.codec import content_of, content_property

#: Parsing this much HTML takes about a millisecond; larger messages use a thread.
LARGE_BYTES = 16 * 1024


class BuiltinStep(HookCode):
    """A pipeline step backed by a function that returns the properties to change."""

    needs_body = True

    def __init__(self, step: SanitizeHtml | ParseFull, *, threads: Threads) -> None:
        self.label = step.label
        self.points = frozenset(("pipeline",))
        self._threads = threads
        self._work = parsed if isinstance(step, ParseFull) else partial(sanitized, level=step.level)

    async def ask(self, point: Point, data: Mapping[str, Any]) -> Said:
        """Run the step, in a thread for large messages."""
        work = partial(self._work, data)
        changes = await self._threads.run(work) if size_of(data) > LARGE_BYTES else work()
        return Said("accept", {"changes": changes} if changes else None)


def sanitized(message: Mapping[str, Any], *, level: Level) -> dict[str, Any]:
    """Return the changes that sanitize the HTML in *message*; empty if none are needed."""
    content = content_of(message)
    clean = sanitize_html(content, level)
    if clean == content:
        return {}
    name, text = content_property(clean)
    return {"mime": None, "mime-base64": None, name: text}


def parsed(message: Mapping[str, Any]) -> dict[str, Any]:
    """Add the parsed body to ``extracted``, keeping values set by other steps."""
    found = extracted_shared(content_of(message), message["envelope"], full=True)
    return {"extracted": {**(message.get("extracted") or {}), **found}}
