"""Route classes that run a POST only once per ``Idempotency-Key``; see ``idempotency_store``."""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import Callable, Coroutine
from typing import Annotated, Any

import orjson
from fastapi import Header, Request, Response
from fastapi.routing import APIRoute

from mtaq.console.once import FIELD, GivenAnswer, OnceOnly
from mtaq.console.viewer import viewer
from mtaq.model.spellings import plain_path

LONGEST_KEY = 200

Key = Annotated[
    str,
    Header(
        alias=FIELD, max_length=LONGEST_KEY,
        description="Makes retries safe: a repeated request with this key is not run again and gets the original "
                    "response.",
    ),
]  # fmt: skip


class OnceRoute(APIRoute):
    """A route that runs at most once per idempotency key.

    Attributes:
        shares_keys: Whether a key may be reused for other recipients.
    """

    shares_keys = False

    def get_route_handler(self) -> Callable[[Request], Coroutine[Any, Any, Response]]:
        """Wrap the route handler with the idempotency check."""
        carry_out = super().get_route_handler()

        async def answer(request: Request) -> Response:
            key = request.headers.get(FIELD, "")
            if not key or len(key) > LONGEST_KEY or request.method != "POST":
                return await carry_out(request)
            once: OnceOnly = request.app.state.once
            who = viewer.get()
            told = "\0".join((who.name, str(who.is_program), request.url.path, request.url.query, key))
            content = await request.body()
            name = hashlib.sha256(told.encode()).digest()
            legacy_name = None
            if self.shares_keys:
                if request.query_params.get("dry_run", "0").lower() not in ("0", "f", "false", "n", "no", "off"):
                    return await carry_out(request)
                legacy_name = hashlib.sha256(told.encode() + content).digest()
                recipient, content = await asyncio.to_thread(_normalise_message, content)
                name = hashlib.sha256(ascii((who.name, who.is_program, key, recipient)).encode()).digest()
            before = await asyncio.to_thread(once.begin, name, content, legacy_name)
            if before is not None:
                return Response(before.body, before.status, media_type="application/json")
            try:
                response = await carry_out(request)
            except Exception:
                await asyncio.to_thread(once.forget, name)
                raise
            await asyncio.to_thread(once.end, name, GivenAnswer(response.status_code, bytes(response.body)))
            return response

        return answer


class SharedKeyRoute(OnceRoute):
    """An operation whose keys are per recipient: one newsletter, many recipients."""

    shares_keys = True


def _normalise_message(body: bytes) -> tuple[str, bytes]:
    """Return a message's recipient, and a digest that does not depend on the JSON's formatting."""
    try:
        message = json.loads(body)  # the endpoint's parser, which also accepts UTF-16
        local_part, _, domain = str(plain_path(message["recipient"])).rpartition("@")
        digest = hashlib.sha256(orjson.dumps(message, option=orjson.OPT_SORT_KEYS)).digest()
    except (ValueError, TypeError, KeyError, RecursionError):  # the endpoint reports the error
        return "", body
    return f"{local_part}@{domain.lower()}", digest
