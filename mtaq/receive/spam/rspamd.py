"""An Rspamd client, using the ``/checkv2`` HTTP API.

The result follows Rspamd's action rather than the score. Only ``reject`` counts as ``spam``; mail that Rspamd would tag
or greylist is ``ham``, with the ``action`` in the JSON. ``receive.check_rejection`` acts on ``soft reject``.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any

from mtaq.model.address import format_address
from mtaq.net.http import request
from mtaq.protocols.mailauth.origin import Origin
from mtaq.protocols.mailauth.spam import SpamResult

MAX_BYTES = 16 * 1024 * 1024
#: Allows for symbols, their options and module output.
_MAX_RESPONSE_BYTES = 1024 * 1024
#: The Rcpt header is truncated to this size.
_MAX_RECIPIENTS_BYTES = 16 * 1024

#: Built-in actions, such as ``add header``, and custom ones.
_ACTION_PATTERN = re.compile(r"[A-Za-z0-9_-]+(?: [A-Za-z0-9_-]+){0,4}")


class Rspamd:
    """A client for one Rspamd server."""

    name = "rspamd"
    max_bytes = MAX_BYTES

    def __init__(self, url: str) -> None:
        """Use the server at *url*, ``http(s)://host:port``."""
        self._url = url.rstrip("/") + "/checkv2"

    async def scan(self, content: bytes, origin: Origin, *, timeout_s: float) -> SpamResult:
        """Scan *content*. Raises ``OSError`` if the request fails or the response is invalid."""
        response = await request(
            "POST",
            self._url,
            headers=build_request_headers(origin),
            body=content,
            timeout_s=timeout_s,
            max_response_bytes=_MAX_RESPONSE_BYTES,
        )
        if response.status != 200:
            raise OSError(f"Rspamd returned HTTP {response.status}")
        return parse_response(response.body)


def build_request_headers(origin: Origin) -> dict[str, str]:
    """Return the envelope as Rspamd request headers, omitting values that are invalid in HTTP."""
    headers = {
        "IP": origin.client_ip,
        "Hostname": origin.client_name,
        "Helo": origin.helo if origin.client_ip else None,
        "From": f"<{format_address(origin.envelope)}>",
        "Rcpt": _format_recipients(origin.recipients),
        "User": origin.user,
        "Queue-Id": origin.queue_id,
        "MTA-Name": origin.receiver,
    }
    encoded_headers = {
        name: text.encode("utf-8", "replace").decode("latin-1") for name, text in headers.items() if text
    }
    return {name: text for name, text in encoded_headers.items() if _is_valid_header_value(text)}


def _format_recipients(recipients: tuple[str, ...]) -> str:
    formatted_recipients, size_bytes = [], 0
    for recipient in recipients:
        size_bytes += len(recipient.encode("utf-8", "replace")) + 4
        if size_bytes > _MAX_RECIPIENTS_BYTES:
            break
        formatted_recipients.append(f"<{recipient}>")
    return ", ".join(formatted_recipients)


def _is_valid_header_value(text: str) -> bool:
    return all(" " <= character != "\x7f" for character in text)


def parse_response(body: bytes) -> SpamResult:
    """Parse Rspamd's JSON response. Raises ``OSError`` if it is invalid."""
    try:
        return _result_from_json(json.loads(body))
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError, OverflowError) as error:
        raise OSError("invalid response from Rspamd") from error


def _result_from_json(response: Mapping[str, Any]) -> SpamResult:
    action, symbols = response["action"], response.get("symbols") or {}
    if len(action) > 40 or not _ACTION_PATTERN.fullmatch(action) or not isinstance(symbols, Mapping):
        raise ValueError("the response from Rspamd has an invalid 'action' or 'symbols' field")
    if response.get("is_skipped") is True and action != "reject":
        return SpamResult("none", "rspamd", action=action, reason="skipped by Rspamd's settings")
    return SpamResult.from_score(
        "spam" if action == "reject" else "ham",
        "rspamd",
        score=float(response["score"]),
        threshold=float(response["required_score"]),
        rules=symbols,
        action=action,
    )
