"""Error responses: problem details (RFC 9457) for API clients and HTML pages for browsers."""

from __future__ import annotations

import re
from collections.abc import Mapping
from difflib import get_close_matches
from http import HTTPStatus
from typing import Any

import orjson
from fastapi import FastAPI, Request, Response
from fastapi.exceptions import RequestValidationError
from starlette.exceptions import HTTPException
from starlette.requests import HTTPConnection
from starlette.types import Receive, Scope, Send

from mtaq.console.live import TooManyQueries
from mtaq.console.proxy import get_referring_path
from mtaq.console.standalone_pages import render_standalone_page
from mtaq.model.errors import BrokerError, BrokerUnavailable
from mtaq.rules.database import StateUnavailable
from mtaq.rules.store import TooManyRules
from mtaq.telemetry.query import QueryError

CONTENT_TYPE = "application/problem+json"


class FieldError(Exception):
    """A request contains an invalid value.

    Attributes:
        field: The name of the invalid field.
        status: The HTTP status to respond with.
    """

    def __init__(self, field: str, message: object, status: int = 422) -> None:
        super().__init__(str(message))
        self.field = field
        self.status = status


def parse_cursor(cursor: str | None) -> int | None:
    """Parse a pagination cursor, returning ``None`` for the first page.

    Raises:
        FieldError: The cursor is invalid. Falling back to the first page could make a client loop forever.
    """
    if not cursor:
        return None
    if not _is_valid_cursor(cursor):
        raise FieldError("cursor", f"{cursor[:40]} is not a valid cursor. Use the “next” value of the previous page.")
    return int(cursor)


_is_valid_cursor = re.compile(r"[0-9]{1,18}", re.ASCII).fullmatch


class _ProblemResponse(Response):
    """A problem details response that renders as HTML for browser page requests."""

    media_type = CONTENT_TYPE

    def __init__(self, details: Mapping[str, str | int], headers: Mapping[str, str]) -> None:
        super().__init__(orjson.dumps(details), int(details["status"]), headers)
        self._details = details
        self._extra_headers = headers

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = HTTPConnection(scope)
        if scope["path"].startswith("/api/") or "text/html" not in request.headers.get("accept", ""):
            await super().__call__(scope, receive, send)
            return
        values = {name: str(value) for name, value in self._details.items()}
        if values["detail"] == values["title"]:  # only the default status phrase was given
            values["detail"] = "This page does not exist."
        page = render_standalone_page(
            request, "problem.html", self.status_code, self._extra_headers, **values, back=get_referring_path(request)
        )
        await page(scope, receive, send)


def problem_response(status: int, detail: str, field: str = "", headers: Mapping[str, str] | None = None) -> Response:
    """Build an error response."""
    details: dict[str, str | int] = {
        "type": "about:blank", "title": HTTPStatus(status).phrase, "status": status, "detail": detail,
    }  # fmt: skip
    return _ProblemResponse(details | ({"field": field} if field else {}), headers or {})


def _describe_validation_error(error: Mapping[str, Any], request: Request) -> tuple[str, str]:
    """Return the message and field name for a request validation error."""
    location = [str(part) for part in error["loc"] if part not in ("body", "query", "path", "header")]
    field = ".".join(location)
    if error["type"] == "json_invalid":
        return f"The body is not JSON: {error['ctx']['error']}, at character {field}.", ""
    is_json = "json" in request.headers.get("content-type", "")
    if error["loc"] == ("body",) and not is_json and request.url.path.startswith("/api/"):
        return "Send JSON, with the header Content-Type: application/json.", ""
    if error["type"] == "extra_forbidden":
        field_info = getattr(getattr(request.scope.get("route"), "body_field", None), "field_info", None)
        known_fields = getattr(getattr(field_info, "annotation", None), "model_fields", {})
        suggestions = get_close_matches(field, known_fields, n=1, cutoff=0.5)
        return f"Unknown field{f'; did you mean {suggestions[0]}?' if suggestions else '.'}", field
    return f"{error['msg']}.", field


def add_exception_handlers(app: FastAPI) -> None:
    """Register handlers that turn expected exceptions into error responses."""

    @app.exception_handler(RequestValidationError)
    async def handle_invalid_request(request: Request, error: RequestValidationError) -> Response:
        return problem_response(422, *_describe_validation_error(error.errors()[0], request))

    @app.exception_handler(HTTPException)
    async def handle_http_error(request: Request, error: HTTPException) -> Response:
        return problem_response(error.status_code, str(error.detail), headers=error.headers)

    @app.exception_handler(FieldError)
    async def handle_invalid_field(request: Request, error: FieldError) -> Response:
        return problem_response(error.status, str(error), error.field)

    @app.exception_handler(QueryError)
    async def handle_invalid_query(request: Request, error: QueryError) -> Response:
        return problem_response(422, str(error), "query")

    @app.exception_handler(TooManyQueries)
    async def handle_too_many_queries(request: Request, error: TooManyQueries) -> Response:
        return problem_response(503, "Too many live queries are open. Close one, or try again later.")

    @app.exception_handler(TooManyRules)
    async def handle_too_many_rules(request: Request, error: TooManyRules) -> Response:
        return problem_response(409, str(error))

    @app.exception_handler(StateUnavailable)
    async def handle_database_unavailable(request: Request, error: StateUnavailable) -> Response:
        return problem_response(503, f"The database is unavailable. Try again later. {error}")

    @app.exception_handler(BrokerError)
    async def handle_broker_error(request: Request, error: BrokerError) -> Response:
        return problem_response(503 if isinstance(error, BrokerUnavailable) else 409, str(error))

    @app.exception_handler(TimeoutError)
    async def handle_timeout(request: Request, error: TimeoutError) -> Response:
        return problem_response(504, "The request timed out. Try again later.")
