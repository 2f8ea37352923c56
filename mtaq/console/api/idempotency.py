"""Route classes that run a POST only once per ``Idempotency-Key``; see ``mtaq.storage.api_requests.local``."""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import Callable, Coroutine
from typing import Annotated, Any

import orjson
from fastapi import Header, Request, Response
from fastapi.routing import APIRoute

from mtaq.console.auth.viewer import viewer
from mtaq.console.problems import FieldError
from mtaq.console.submit import MAX_RECIPIENTS
from mtaq.model.coercion import coerce_address
from mtaq.storage.api_requests.local import RequestStore, StoredResponse
from mtaq.storage.postgresql.database import DatabaseUnavailable
from mtaq.storage.sqlite.group_commit import DiskError

IDEMPOTENCY_HEADER = "Idempotency-Key"
MAX_KEY_LENGTH = 200

IdempotencyKey = Annotated[
    str,
    Header(
        alias=IDEMPOTENCY_HEADER, max_length=MAX_KEY_LENGTH,
        description="Makes retries safe: a repeated request with this key is not run again and gets the original "
                    "response.",
    ),
]  # fmt: skip


class IdempotentRoute(APIRoute):
    """A route that runs at most once per idempotency key.

    Attributes:
        shares_keys: Whether a key may be reused for other recipients.
    """

    shares_keys = False

    def get_route_handler(self) -> Callable[[Request], Coroutine[Any, Any, Response]]:
        """Wrap the route handler with the idempotency check."""
        handler = super().get_route_handler()

        async def idempotent_handler(request: Request) -> Response:
            key = request.headers.get(IDEMPOTENCY_HEADER, "")
            if not key or len(key) > MAX_KEY_LENGTH or request.method != "POST":
                return await handler(request)
            store: RequestStore = request.app.state.once
            caller = viewer.get()
            identity = "\0".join((caller.name, str(caller.is_api_client), request.url.path, request.url.query, key))
            content = await request.body()
            request_id = hashlib.sha256(identity.encode()).digest()
            legacy_id = None
            if self.shares_keys:
                if request.query_params.get("dry_run", "0").lower() not in ("0", "f", "false", "n", "no", "off"):
                    return await handler(request)
                legacy_id = hashlib.sha256(identity.encode() + content).digest()
                recipient, content = await asyncio.to_thread(_normalize_message, content)
                request_id = hashlib.sha256(
                    ascii((caller.name, caller.is_api_client, key, recipient)).encode()
                ).digest()
            stored_response = await begin_request(store, request_id, content, legacy_id)
            if stored_response is not None:
                return Response(stored_response.body, stored_response.status, media_type="application/json")
            try:
                response = await handler(request)
            except Exception:
                await store.discard(request_id)
                raise
            await store.finish(request_id, StoredResponse(response.status_code, bytes(response.body)))
            return response

        return idempotent_handler


class SharedKeyRoute(IdempotentRoute):
    """A route with per-recipient idempotency keys, so that all copies of a newsletter can share a key."""

    shares_keys = True


async def begin_request(
    store: RequestStore, request_id: bytes, content: bytes, legacy_id: bytes | None = None
) -> StoredResponse | None:
    """Mark a request as started, or return the stored response if it is a retry; see ``RequestStore.begin``.

    Raises:
        FieldError: The key was used with another body, the earlier request has no response, or storage failed.
    """
    digest = hashlib.sha256(content).digest()
    try:
        earlier_request = await store.begin(request_id, digest, legacy_id)
    except (DiskError, DatabaseUnavailable) as error:
        text = f"The request was not run: its idempotency key cannot be stored ({error}). Try again later."
        raise FieldError(IDEMPOTENCY_HEADER, text, 503) from error
    if earlier_request is None:
        return None
    if earlier_request.digest != digest:
        raise FieldError(IDEMPOTENCY_HEADER, "This key was already used for a different request. Use a new key.")
    if earlier_request.status is not None and earlier_request.response is not None:
        return StoredResponse(earlier_request.status, earlier_request.response)
    if earlier_request.is_running:
        raise FieldError(IDEMPOTENCY_HEADER, "The same request is still in progress. Retry to get its response.", 409)
    raise FieldError(
        IDEMPOTENCY_HEADER,
        "The console was restarted during this request, so the request may have completed. Check before retrying "
        "with a new key.",
        409,
    )


def _normalize_message(body: bytes) -> tuple[str, bytes]:
    """Return a message's recipients, and a digest that does not depend on the JSON's formatting."""
    try:
        message = json.loads(body)  # the endpoint's parser, which also accepts UTF-16
        addresses = [message["recipient"]] if message.get("recipient") else message["recipients"][: MAX_RECIPIENTS + 1]
        parts = [str(coerce_address(address)).rpartition("@") for address in addresses]
        digest = hashlib.sha256(orjson.dumps(message, option=orjson.OPT_SORT_KEYS)).digest()
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError):  # the endpoint reports the error
        return "", body
    return " ".join(f"{local_part}@{domain.lower()}" for local_part, _, domain in parts), digest
