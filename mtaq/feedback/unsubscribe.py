"""The one-click unsubscribe endpoint (RFC 8058). GET changes nothing, because mail scanners follow links."""

from __future__ import annotations

from html import escape
from http import HTTPStatus

from mtaq.feedback.records import Feedback, SentMail
from mtaq.feedback.service import FeedbackService
from mtaq.feedback.tokens import UnsubscribeLink
from mtaq.limits.clients import client_key
from mtaq.limits.counters import CountTable, uptime_s
from mtaq.model.errors import BrokerError
from mtaq.net.http_server import ServerResponse
from mtaq.rules.database import StateUnavailable
from mtaq.rules.suppressions import Suppression, format_list_tag

#: Requests per minute. A client limit for valid links would block providers and everyone behind the proxy.
MAX_REQUESTS_PER_LINK, MAX_INVALID_REQUESTS_PER_CLIENT = 30, 60

_HEADERS = {
    "Content-Type": "text/html; charset=utf-8",
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Robots-Tag": "noindex",
}
_PAGE = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{title}</title>
<style>
body {{ font: 1.1rem/1.5 system-ui, sans-serif; max-width: 28rem; margin: 15vh auto 0; padding: 0 1.5rem }}
h1 {{ font-size: 1.6rem; line-height: 1.2 }}
p {{ overflow-wrap: anywhere }}
button {{ font: inherit; width: 100%; padding: .8rem; border: 0; border-radius: .5rem }}
button {{ color: #fff; background: #1d5bd6 }}
</style>
<main><h1>{title}</h1><p>{text}</p>{form}</main>
</html>
"""
_FORM = '<form method="post"><button name="List-Unsubscribe" value="One-Click">Unsubscribe</button></form>'


def _render(status: HTTPStatus, title: str, text: str, form: str = "", **headers: str) -> ServerResponse:
    """Return a page. *text* and *form* are HTML."""
    return ServerResponse(status, _PAGE.format(title=title, text=text, form=form).encode(), _HEADERS | headers)


_NOT_FOUND = _render(HTTPStatus.NOT_FOUND, "Invalid link", "Please check that you copied the whole link.")
_TOO_MANY = _render(HTTPStatus.TOO_MANY_REQUESTS, "Too many requests", "Please try again in a minute.")
_UNAVAILABLE = _render(HTTPStatus.SERVICE_UNAVAILABLE, "Something went wrong", "Please try again later.", _FORM)
_NOT_ALLOWED = _render(HTTPStatus.METHOD_NOT_ALLOWED, "Method not allowed", "", Allow="GET, HEAD, POST")
_UNSUPPORTED = _render(
    HTTPStatus.UNPROCESSABLE_ENTITY, "Not unsubscribed", "Please ask the sender to remove your address."
)


class UnsubscribeEndpoint:
    """Answers the requests to ``unsubscribe-port``. *rates* has a window of one minute."""

    def __init__(self, service: FeedbackService, rates: CountTable) -> None:
        self._service = service
        self._rates = rates

    async def handle(self, method: str, path: str, client_ip: str) -> ServerResponse:
        """Answer a request. Only the last path segment matters, so a proxy may keep or remove the URL's prefix."""
        try:
            return await self._answer(method, path.rpartition("/")[2], client_ip)
        except (StateUnavailable, BrokerError):
            return _UNAVAILABLE
        except Exception as error:  # top-level handler
            self._service.events.bug(error)
            return _UNAVAILABLE

    async def _answer(self, method: str, link_token: str, client_ip: str) -> ServerResponse:
        fields = self._service.tokens.decrypt("link", link_token)
        if fields is None:
            is_limited = self._is_limited(client_key(client_ip), MAX_INVALID_REQUESTS_PER_CLIENT)
            return _TOO_MANY if is_limited else _NOT_FOUND
        if self._is_limited(f"{method == 'POST'} {link_token}".encode(), MAX_REQUESTS_PER_LINK):
            return _TOO_MANY
        subscription = UnsubscribeLink(*fields)
        address, list_name = f"<b>{escape(subscription.address)}</b>", f"<b>{escape(subscription.list_name)}</b>"
        if method in ("GET", "HEAD"):
            return _render(HTTPStatus.OK, "Unsubscribe?", f"{address} will get no more mail from {list_name}.", _FORM)
        if method != "POST":
            return _NOT_ALLOWED
        if not await self._unsubscribe(subscription):
            return _UNSUPPORTED
        return _render(HTTPStatus.OK, "You are unsubscribed", f"{address} will get no more mail from {list_name}.")

    def _is_limited(self, key: bytes, limit: int) -> bool:
        return self._rates.acquire(b"unsubscribe " + key, limit=limit, now=uptime_s()) > 0

    async def _unsubscribe(self, subscription: UnsubscribeLink) -> bool:
        """Suppress the address for the list, even if the link was used before; return whether that was possible."""
        address, list_name, message_id, copy_id = subscription
        token = self._service.tokens.create(copy_id, address)
        mail = await self._service.find(token) or SentMail(
            message_id=message_id, copy_id=copy_id, recipient=address, address=address, properties={"list": list_name}
        )
        feedback = Feedback("unsubscribe", f"unsubscribed from {list_name}")
        suppression = Suppression(pattern=address, tag=format_list_tag(list_name))
        is_suppressed = await self._service.suppress(mail, feedback, suppression)
        await self._service.handle(token, mail, feedback)
        return is_suppressed
