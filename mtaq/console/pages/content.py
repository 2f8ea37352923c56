"""The page that shows a message's text, HTML and attachments. All of them are untrusted."""

from __future__ import annotations

import asyncio
import re
from urllib.parse import quote

from fastapi import APIRouter, HTTPException, Request
from fastapi.responses import HTMLResponse, Response

from mtaq.console.auth.access import SECURITY_HEADERS
from mtaq.console.formatting import sanitize_text
from mtaq.console.mail.headers import parse_headers
from mtaq.console.pages.view import render_page
from mtaq.protocols.mime.body import Body
from mtaq.protocols.mime.headers import MAX_HEADER_BYTES, header_end

router = APIRouter()

MAX_TEXT_CHARS, MAX_FILENAME_CHARS = 100_000, 200
_SHOWN_HEADERS = ("from", "to", "cc", "reply-to", "date")

#: No scripts, forms, cookies or remote content, even if the URL is opened outside the frame. Links open in a new tab.
_HTML_HEADERS = {
    "Content-Security-Policy": (
        "sandbox allow-popups allow-popups-to-escape-sandbox; default-src 'none'; style-src 'unsafe-inline'; "
        "img-src data:; form-action 'none'; frame-ancestors 'self'; base-uri 'none'"
    ),
    "Referrer-Policy": "no-referrer",
    "X-DNS-Prefetch-Control": "off",
}
#: Browsers may open connections for these elements before, or without, checking the policy.
_CONNECTING_TAG = re.compile(r"<(?=link|meta|base|i?frame|object|embed)", re.IGNORECASE)


async def _read_body(request: Request, id: str) -> tuple[bytes, Body]:
    """Return the header section and the decoded body of a message."""
    content = await request.app.state.console.message_content(request.app.state.content_loader, id)
    return content[: header_end(content, MAX_HEADER_BYTES)], await asyncio.to_thread(Body, content)


@router.get("/messages/{id:path}/content", name="page:content")
async def content(request: Request, id: str) -> HTMLResponse:
    """Show a message as its recipient would see it."""
    header_section, body = await _read_body(request, id)
    headers, text = await asyncio.to_thread(lambda: (parse_headers(header_section), body.text))
    response = render_page(
        request, "content.html", await request.app.state.console.frame(), "messages",
        id=id, subject=next((header.value for header in headers if header.name.lower() == "subject"), ""),
        headers=[header for header in headers if header.name.lower() in _SHOWN_HEADERS],
        text=text[:MAX_TEXT_CHARS], is_cut=len(text) > MAX_TEXT_CHARS, has_html=bool(body.html),
        attachments=body.attachments,
    )  # fmt: skip
    response.headers["Content-Security-Policy"] = f"{SECURITY_HEADERS['Content-Security-Policy']}; frame-src 'self'"
    return response


@router.get("/messages/{id:path}/content/html", name="page:content_html")
async def html(request: Request, id: str) -> HTMLResponse:
    """Return a message's HTML, for the sandboxed frame."""
    _, body = await _read_body(request, id)
    document = '<!doctype html><base target="_blank">' + _CONNECTING_TAG.sub("<blocked-", body.html)
    return HTMLResponse(document.encode(errors="replace"), headers=_HTML_HEADERS)


@router.get("/messages/{id:path}/content/attachments/{number:int}", name="page:attachment")
async def attachment(request: Request, id: str, number: int) -> Response:
    """Download an attachment, counting from 1. Its own type is ignored, so that the browser never renders it."""
    _, body = await _read_body(request, id)
    if not 1 <= number <= len(body.attachments):
        raise HTTPException(404, "The message has no such attachment.")
    file = body.attachments[number - 1]
    filename = quote(sanitize_text(file.filename or f"attachment-{number}")[-MAX_FILENAME_CHARS:], "", errors="replace")
    headers = {"Content-Disposition": f"attachment; filename*=UTF-8''{filename}"}
    return Response(file.content, media_type="application/octet-stream", headers=headers)
