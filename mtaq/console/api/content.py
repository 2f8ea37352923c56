"""The API route that gives consumer scripts in any language the content of a message."""

from __future__ import annotations

from typing import Any

from fastapi import APIRouter, Request
from fastapi.responses import StreamingResponse

from mtaq.console.mail.content import open_content

router = APIRouter()

_MEDIA_TYPE = "application/octet-stream"  # client generators skip a message/rfc822 response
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
    stream = await open_content(request.app.state.content_loader, await request.body())
    return StreamingResponse(stream, media_type=_MEDIA_TYPE, headers={"Content-Disposition": "attachment"})
