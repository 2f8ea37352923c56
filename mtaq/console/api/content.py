"""The API route that gives consumer scripts in any language the content of a message."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

from fastapi import APIRouter, HTTPException, Request
from fastapi.responses import StreamingResponse

from mtaq.deliver.attempt_result import HostFailure
from mtaq.deliver.contents import ContentLoader, needs_store
from mtaq.deliver.delays.parking import Postponed
from mtaq.deliver.intake import prepare_content
from mtaq.model.errors import BadMessage
from mtaq.model.outbox import decode_outbox
from mtaq.model.times import utc_now
from mtaq.templating.render import render_message_async

router = APIRouter()

_MEDIA_TYPE = "message/rfc822"
_RESPONSES: dict[int | str, dict[str, Any]] = {
    200: {"content": {_MEDIA_TYPE: {"schema": {"type": "string", "format": "binary"}}}},
    410: {"description": "The content is no longer in the message store."},
}
_REQUEST_BODY = {"content": {"application/json": {"schema": {"$ref": "#/components/schemas/OutboxMessage"}}}}


@router.post(
    "/content", response_class=StreamingResponse, responses=_RESPONSES, openapi_extra={"requestBody": _REQUEST_BODY}
)
async def content(request: Request) -> StreamingResponse:
    """Get the content of the posted queue message as it would be delivered, unsigned. Requires the `content` scope."""
    loader: ContentLoader = request.app.state.content_loader
    body = await request.body()
    try:
        message = decode_outbox(body)
        if needs_store(message):
            message = await loader.load(message, "")
        elif message.template is not None:
            message = await render_message_async(message, len(body), now=utc_now(), message_id="")
        head, stored_body = prepare_content(message)
    except BadMessage as error:
        raise HTTPException(422, f"Invalid message: {error}") from error
    except HostFailure as error:
        raise HTTPException(410, "The content is no longer in the message store.") from error
    except Postponed as error:
        raise HTTPException(503, "The message store is unavailable. Try again later.") from error

    async def stream() -> AsyncIterator[bytes]:
        yield head
        if stored_body is not None:
            async for block in stored_body.stream():  # an error aborts the response, so it never looks complete
                yield block

    return StreamingResponse(stream(), media_type=_MEDIA_TYPE, headers={"Content-Disposition": "attachment"})
