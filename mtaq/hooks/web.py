"""``http(s)://`` hooks: POST the JSON to a web service.

A 2xx response accepts, unless its JSON body says otherwise; 403 rejects; any other status is a failure. Certificates
are verified, and redirects are not followed, so mail is only sent to the configured URL.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from mtaq.config.hooks import LONGEST_TIMEOUT_S, WebService
from mtaq.hooks.code import HOOK_POINTS, HookCode, HookFailure, Point, Said
from mtaq.hooks.json_text import decoded, encoded, longest_answer
from mtaq.net.http import HttpResponse, request

HEADERS = {"Content-Type": "application/json", "Accept": "application/json"}


class WebHook(HookCode):
    """A hook that makes one HTTP request per call."""

    def __init__(self, target: WebService, *, pipeline: bool, places: asyncio.Semaphore) -> None:
        self.label = target.label
        self.points = frozenset(("pipeline",) if pipeline else HOOK_POINTS)
        self._url = target.url
        self._places = places

    async def ask(self, point: Point, data: Mapping[str, Any]) -> Said:
        """POST the JSON and parse the response. The caller cancels after ``smtp-hook-timeout``."""
        given = await encoded(point, data)
        async with self._places:
            try:
                response = await request(
                    "POST",
                    self._url,
                    headers=HEADERS,
                    body=given,
                    timeout_s=LONGEST_TIMEOUT_S,
                    max_response_bytes=longest_answer(point, given),
                )
            except (OSError, ValueError) as error:
                raise HookFailure(f"request failed: {error}".replace(self._url, self.label)) from error
        return await said_by(response)


async def said_by(response: HttpResponse) -> Said:
    """Convert an HTTP response to a hook response.

    Raises:
        HookFailure: The status is neither 2xx nor 403, or the body is not JSON.
    """
    if 200 <= response.status <= 299:
        return Said("accept", await decoded(response.body))
    if response.status == 403:
        # Ignore the HTML error pages that many frameworks send.
        media_type = response.headers.get("content-type", "").partition(";")[0].strip().lower()
        return Said("reject", await decoded(response.body) if media_type == "application/json" else None)
    raise HookFailure(f"HTTP status {response.status}")
