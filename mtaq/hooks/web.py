"""``http(s)://`` hooks: POST the JSON to a web service.

A 2xx response accepts, unless its JSON body says otherwise; 403 rejects; any other status is a failure. Certificates
are verified, and redirects are not followed, so mail is only sent to the configured URL.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from mtaq.config.hooks import MAX_TIMEOUT_S, HttpTarget
from mtaq.hooks.code import HOOK_POINTS, HookBackend, HookFailure, HookPoint, HookResponse
from mtaq.hooks.json_text import compute_response_size_limit, decode_response, encode_request
from mtaq.model.errors import describe_error
from mtaq.net.http import HttpResponse, request

HEADERS = {"Content-Type": "application/json", "Accept": "application/json"}


class WebHook(HookBackend):
    """A hook that makes one HTTP request per call."""

    def __init__(self, target: HttpTarget, *, pipeline: bool, slots: asyncio.Semaphore) -> None:
        self.label = target.label
        self.points = frozenset(("pipeline",) if pipeline else HOOK_POINTS)
        self._url = target.url
        self._slots = slots

    async def call(self, point: HookPoint, data: Mapping[str, Any]) -> HookResponse:
        """POST the JSON and parse the response. The caller cancels after ``smtp-hook-timeout``."""
        body = await encode_request(point, data)
        async with self._slots:
            try:
                response = await request(
                    "POST",
                    self._url,
                    headers=HEADERS,
                    body=body,
                    timeout_s=MAX_TIMEOUT_S,
                    max_response_bytes=compute_response_size_limit(point, body),
                )
            except (OSError, ValueError) as error:
                raise HookFailure(f"request failed: {describe_error(error)}".replace(self._url, self.label)) from error
        return await parse_http_response(response)


async def parse_http_response(response: HttpResponse) -> HookResponse:
    """Convert an HTTP response to a hook response.

    Raises:
        HookFailure: The status is neither 2xx nor 403, or the body is not JSON.
    """
    if 200 <= response.status <= 299:
        return HookResponse("accept", await decode_response(response.body))
    if response.status == 403:
        # Ignore the HTML error pages that many frameworks send.
        media_type = response.headers.get("content-type", "").partition(";")[0].strip().lower()
        return HookResponse(
            "reject", await decode_response(response.body) if media_type == "application/json" else None
        )
    raise HookFailure(f"the hook returned HTTP status {response.status}")
