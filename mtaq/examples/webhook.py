"""Shared by the webhook scripts: a POST request signed according to standardwebhooks.com."""

import base64
import contextlib
import hashlib
import hmac
import http.client
import re
import ssl
import sys
import time
from pathlib import Path
from typing import Any
from urllib.error import HTTPError, URLError
from urllib.parse import unquote, urlsplit
from urllib.request import HTTPRedirectHandler, Request, build_opener

from mtaq.client import ConfigError, Message
from mtaq.model.secret_file import decode_secret
from mtaq.net.http import basic_auth_header
from mtaq.protocols.mime.extract import extracted


class WebhookError(Exception):
    """The endpoint failed, because of this request or because of an outage."""


class WebhookUnreachable(WebhookError):
    """The request never reached the endpoint, so its content is not the cause."""


class _NoRedirects(HTTPRedirectHandler):
    """Rejects redirects, which would turn the POST into a GET that could return 200 without the messages."""

    def redirect_request(self, *_: object) -> None:
        """Treat the redirect as an error."""


def check_url(url: str) -> None:
    """Raise ``ConfigError`` unless *url* can be posted to. The error does not quote it, since it may hold a secret."""
    with contextlib.suppress(ValueError):
        parts = urlsplit(url)
        is_encoded = re.fullmatch("[!-~]*", parts.path + parts.query) and " " not in (parts.hostname or "")
        if parts.scheme in ("http", "https") and parts.hostname and parts.port != 0 and is_encoded:
            return
    raise ConfigError("expected a URL like https://user:password@host/path, with special characters percent-encoded")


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


def send(url: str, key: bytes, body: bytes) -> int:
    """Post *body* and return the HTTP status. Credentials in *url* are sent with Basic authentication.

    Raises:
        WebhookUnreachable: No connection could be made.
        WebhookError: There was no valid response within 30 seconds.
    """
    identity, now = hashlib.sha256(body).hexdigest(), int(time.time())
    signature = base64.b64encode(hmac.digest(key, f"{identity}.{now}.".encode() + body, "sha256")).decode()
    headers = {"webhook-id": identity, "webhook-timestamp": str(now), "webhook-signature": f"v1,{signature}"}
    parts = urlsplit(url)
    if parts.username is not None:
        headers["Authorization"] = basic_auth_header(unquote(parts.username), unquote(parts.password or ""))
        url = parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl()
    request = Request(url, body, {"Content-Type": "application/json", **headers})  # noqa: S310 - the operator's own
    try:
        with build_opener(_NoRedirects).open(request, timeout=30) as response:
            return int(response.status)
    except HTTPError as error:
        error.close()
        return error.code
    except (OSError, http.client.HTTPException) as error:
        reason = error.reason if isinstance(error, URLError) else error
        is_dns_error = isinstance(reason, OSError) and (reason.errno or 0) < 0  # the codes of getaddrinfo
        if is_dns_error or isinstance(reason, ConnectionRefusedError | ssl.SSLCertVerificationError):
            raise WebhookUnreachable(f"cannot connect to the webhook: {reason}") from None
        raise WebhookError(f"no response from the webhook: {reason}") from None


def post(url: str, key: bytes, body: bytes) -> int:
    """Like ``send``, but if there is no response, log the reason and return 0."""
    try:
        return send(url, key, body)
    except WebhookError as error:
        print(error, file=sys.stderr)
        return 0
