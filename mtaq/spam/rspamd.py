"""An Rspamd client, using the ``/checkv2`` HTTP API.

The result follows Rspamd's action rather than the score. Only ``reject`` counts as ``spam``; mail that it would tag or
greylist is ``ham``, with the ``action`` in the JSON.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any

from mtaq.mailauth.origin import Origin
from mtaq.mailauth.spam import SpamResult
from mtaq.model.address import address_text
from mtaq.net.http import request

MAX_BYTES = 16 * 1024 * 1024
#: Allows for symbols, their options and module output.
_MAX_ANSWER_BYTES = 1024 * 1024
#: The Rcpt header is truncated to this size.
_MAX_RECIPIENTS_BYTES = 16 * 1024

#: Built-in actions, such as ``add header``, and custom ones.
_ACTION = re.compile(r"[A-Za-z0-9_-]+(?: [A-Za-z0-9_-]+){0,4}")


class Rspamd:
    """A client for one Rspamd server."""

    name = "rspamd"
    max_bytes = MAX_BYTES

    def __init__(self, url: str) -> None:
        """Use the server at *url*, ``http(s)://host:port``."""
        self._url = url.rstrip("/") + "/checkv2"

    async def judge(self, content: bytes, origin: Origin, *, timeout_s: float) -> SpamResult:
        """Scan *content*. Raises ``OSError`` if the request fails or the response is invalid."""
        response = await request(
            "POST",
            self._url,
            headers=headers_of(origin),
            body=content,
            timeout_s=timeout_s,
            max_response_bytes=_MAX_ANSWER_BYTES,
        )
        if response.status != 200:
            raise OSError(f"Rspamd answered {response.status}")
        return read_answer(response.body)


def headers_of(origin: Origin) -> dict[str, str]:
    """Return the envelope as Rspamd request headers, omitting values that are invalid in HTTP."""
    said = {
        "IP": origin.client_ip,
        "Helo": origin.helo if origin.client_ip else None,
        "From": f"<{address_text(origin.envelope)}>",
        "Rcpt": _listed(origin.recipients),
        "User": origin.user,
        "Queue-Id": origin.queue_id,
        "MTA-Name": origin.receiver,
    }
    octets = {name: text.encode("utf-8", "replace").decode("latin-1") for name, text in said.items() if text}
    return {name: text for name, text in octets.items() if _is_plain(text)}


def _listed(recipients: tuple[str, ...]) -> str:
    listed, size = [], 0
    for recipient in recipients:
        size += len(recipient.encode("utf-8", "replace")) + 4
        if size > _MAX_RECIPIENTS_BYTES:
            break
        listed.append(f"<{recipient}>")
    return ", ".join(listed)


def _is_plain(text: str) -> bool:
    return all(" " <= character != "\x7f" for character in text)


def read_answer(body: bytes) -> SpamResult:
    """Parse Rspamd's JSON response. Raises ``OSError`` if it is invalid."""
    try:
        return _judgement(json.loads(body))
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError, OverflowError) as error:
        raise OSError("invalid response from Rspamd") from error


def _judgement(said: Mapping[str, Any]) -> SpamResult:
    action, symbols = said["action"], said.get("symbols") or {}
    if len(action) > 40 or not _ACTION.fullmatch(action) or not isinstance(symbols, Mapping):
        raise ValueError("invalid action or symbols")
    if said.get("is_skipped") is True and action != "reject":
        return SpamResult("none", "rspamd", action=action, reason="skipped by Rspamd's settings")
    return SpamResult.scored(
        "spam" if action == "reject" else "ham",
        "rspamd",
        score=float(said["score"]),
        threshold=float(said["required_score"]),
        rules=symbols,
        action=action,
    )
