"""Shared by the webhook scripts: a POST request signed according to standardwebhooks.com."""

import base64
import hashlib
import hmac
import http.client
import time
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import HTTPRedirectHandler, Request, build_opener

from mtaq.client import ConfigError, Message
from mtaq.model.secret_file import decode_secret
from mtaq.protocols.mime.extract import extracted


class _NoRedirects(HTTPRedirectHandler):
    """Rejects redirects, which would turn the POST into a GET that could return 200 without the messages."""

    def redirect_request(self, *_: object) -> None:
        """Treat the redirect as an error."""


def read_key(file: str | Path) -> bytes:
    """Return the key in *file*. Raises ``ConfigError`` unless it is ``whsec_`` and at least 24 bytes in base64."""
    try:
        key = base64.b64decode(decode_secret(Path(file).read_bytes()).removeprefix("whsec_"), validate=True)
    except ValueError:
        key = b""
    if len(key) < 24:
        raise ConfigError("expected whsec_ followed by at least 24 bytes in base64", source=str(file))
    return key


def as_posted(message: Message) -> dict[str, Any]:
    """Return the JSON to post for *message*, including any content that is kept in the message store."""
    payload = dict(message)
    wants_content = "results" not in payload or (payload.get("keepmime") and message.store is not None)
    if wants_content and "key" in payload and not payload.keys() & {"mime", "mime-base64"}:
        content = message.content
        for name in ("key", "mime-header", "mime-header-base64"):
            payload.pop(name, None)
        try:
            payload["mime"] = content.decode()
        except UnicodeDecodeError:
            payload["mime-base64"] = base64.b64encode(content).decode()
    return payload


def as_parsed(message: Message) -> dict[str, Any]:
    """Return *message* as flat JSON, with its content decoded."""
    mail = extracted(message.content, message.envelope, message.recipient)
    client = message.get("connection") or message.get("http")
    return {
        "message-id": message.get("message-id") or message.copy_id,
        "envelope": message.envelope,
        "from": mail.get("from", message.envelope),
        "to": message.recipient,
        "subject": mail.get("subject", ""),
        "body": message.text,
        "html": message.html,
        "headers": mail["headers"],
        "remoteAddr": client.get("remote-ip", "") if isinstance(client, dict) else "",
        "attachments": [
            {
                "filename": file.filename,
                "content_type": file.content_type,
                "content_id": file.content_id,
                "disposition": file.disposition,
                "content": base64.b64encode(file.content).decode(),
            }
            for file in message.attachments
        ],
    }


def post(url: str, key: bytes, body: bytes) -> int:
    """Return the HTTP status, or 0 if there is no response within 30 seconds."""
    identity, now = hashlib.sha256(body).hexdigest(), int(time.time())
    signature = base64.b64encode(hmac.digest(key, f"{identity}.{now}.".encode() + body, "sha256")).decode()
    headers = {"webhook-id": identity, "webhook-timestamp": str(now), "webhook-signature": f"v1,{signature}"}
    request = Request(url, body, {"Content-Type": "application/json", **headers})  # noqa: S310 - the operator's own
    try:
        with build_opener(_NoRedirects).open(request, timeout=30) as response:
            return int(response.status)
    except HTTPError as error:
        return error.code
    except (OSError, http.client.HTTPException):
        return 0
