"""The process that calls Apprise. ``sending`` starts it, with a JSON request on standard input.

On failure it prints the reason and exits with 1. The reason never quotes Apprise, whose messages may contain the URL.
"""

from __future__ import annotations

import contextlib
import io
import json
import logging
import re
import signal
import sys
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urlsplit

from mtaq.model.extras import describe_missing_extra

if TYPE_CHECKING:
    from apprise import NotifyBase

#: Ends the process even if its parent has been killed.
_MAX_LIFETIME_S = 60
#: With Apprise's 4 s, a slow target would receive each notification again and again.
_MIN_READ_TIMEOUT_S = 20.0

_INVALID_URL = "Apprise does not accept this URL; check its scheme and its format in Apprise's list of services"
_KNOWN_FAILURES = {
    "certificate.verify": "the server's certificate cannot be verified",
    "timed out": "the connection timed out",
    "authenticat|\\b535\\b": "authentication failed",
    "connection (error|refused)|socket exception": "the connection failed",
}


def main() -> int:
    """Handle the request, and return the exit status."""
    signal.alarm(_MAX_LIFETIME_S)
    request = json.load(sys.stdin)
    with contextlib.redirect_stdout(sys.stderr):
        error = _notify(request["url"], request["notification"])
    print(error)
    return 1 if error else 0


def _notify(url: str, notification: dict[str, Any] | None) -> str:
    try:
        import apprise
    except ImportError:
        return describe_missing_extra("alerts")
    asset = apprise.AppriseAsset(app_id="mtaq", app_desc="mtaq", image_url_mask="", image_url_logo="")
    service = apprise.Apprise.instantiate(url, asset=asset)
    if service is None and url.lower().startswith(("http://", "https://")):  # not a chat service that Apprise knows
        service = _create_webhook(url)
    if service is None:
        return _INVALID_URL
    if notification is None:
        return ""
    service.socket_read_timeout = max(service.socket_read_timeout, _MIN_READ_TIMEOUT_S)
    log = io.StringIO()
    logging.basicConfig(stream=log, level=logging.DEBUG, format="%(message)s", force=True)
    if apprise.Apprise(service, asset=asset).notify(body_format=apprise.NotifyFormat.TEXT, **notification):
        return ""
    return _classify_failure(log.getvalue())


def _create_webhook(url: str) -> NotifyBase | None:
    """Return Apprise's JSON service for exactly this URL. In a ``jsons://`` URL, the query would configure Apprise."""
    import apprise

    try:
        parts = urlsplit(url)
    except ValueError:
        return None
    scheme = "jsons" if parts.scheme == "https" else "json"
    # A redirected POST turns into a GET, which would look like a success.
    service: Any = apprise.Apprise.instantiate(f"{scheme}://{parts.netloc.rpartition('@')[2]}/?redirect=no")
    if service is not None:
        service.fullpath = f"{parts.path}?{parts.query}" if parts.query else parts.path
        if parts.username:
            service.user, service.password = unquote(parts.username), unquote(parts.password or "")
    return service  # type: ignore[no-any-return]  # typed as Any above, to set attributes of the JSON plugin


def _classify_failure(log: str) -> str:
    log = "\n".join(line for line in log.splitlines() if "payload" not in line.lower())  # it quotes our own text
    if status := re.search(r"\berror=([1-5]\d\d)\b", log):
        return f"the server replied with HTTP status {status[1]}"
    known_reasons = (reason for pattern, reason in _KNOWN_FAILURES.items() if re.search(pattern, log, re.IGNORECASE))
    return next(known_reasons, "the service did not accept the notification")


if __name__ == "__main__":
    sys.exit(main())
