"""Complete FastAPI's OpenAPI document with authentication, error responses and the body of ``inject``."""

from __future__ import annotations

from typing import Any

from fastapi import FastAPI

from mtaq.console.problems import CONTENT_TYPE

Schema = dict[str, Any]


def _field(json_type: str, description: str, **keywords: Any) -> Schema:
    return {"type": json_type, "description": description, **keywords}


def _list_of(item_type: str, description: str) -> Schema:
    return _field("array", description, items={"type": item_type})


def _any_of(description: str, *schemas: Schema) -> Schema:
    return {"description": description, "anyOf": list(schemas)}


_STRING_SCHEMA: Schema = {"type": "string"}
_OBJECT_SCHEMA: Schema = {"type": "object", "additionalProperties": True}
_TIME_FORMAT_NOTE = "YYYY-MM-DD HH:MM:SS, in UTC unless it has an offset"
_INJECT_SCOPE_NOTE = "Requires the `inject` scope."

_PROBLEM_SCHEMA = _field(
    "object",
    "An error, as RFC 9457 problem details.",
    required=["type", "title", "status", "detail"],
    properties={
        "type": _field("string", "Always `about:blank`."),
        "title": _field("string", "The HTTP status phrase."),
        "status": _field("integer", "The HTTP status."),
        "detail": _field("string", "What went wrong."),
        "field": _field("string", "The invalid field, parameter or header, if there is one."),
    },
)
_OUTBOX_MESSAGE = _field(
    "object",
    "A message to one recipient. It needs `mime`, `mime-base64` or `key`. Other properties are copied to its result.",
    required=["recipient"],
    additionalProperties=True,
    properties={
        "recipient": _field("string", "The envelope recipient."),
        "envelope": _field("string", "The envelope sender; empty for the null sender."),
        "mime": _any_of(
            "The raw message, or an object with `from`, `subject`, `text` and `html`.", _STRING_SCHEMA, _OBJECT_SCHEMA
        ),
        "mime-base64": _field("string", "The raw message in base64, if it is not UTF-8."),
        "data": _field("object", "Template variables. They turn `mime` into a template.", additionalProperties=True),
        "inlinecss": _field("boolean", "Move style sheets into the HTML elements."),
        "headers": _field("object", "Header edits to apply before sending.", additionalProperties=True),
        "tags": _list_of("string", "Labels for searches and rules."),
        "pool": _field("string", "The IP pool to send from."),
        "priority": _field("integer", "Higher numbers are sent first.", minimum=0),
        "delayed": _field("string", f"The earliest delivery time: {_TIME_FORMAT_NOTE}."),
        "nextattempt": _field("object", "Like `delayed`.", properties={"time": _STRING_SCHEMA}),
        "maxdelivertime": _field("string", f"When to give up: {_TIME_FORMAT_NOTE}."),
        "maxattempts": _field("integer", "The maximum number of attempts; 0 for no limit.", minimum=0),
        "retries": _list_of("integer", "The seconds between attempts."),
        "keepmime": _field("boolean", "Keep the content in the result, so that it can be resent."),
        "body": _field("string", "The SMTP BODY type.", enum=["7bit", "8bitmime", "binarymime"]),
        "smtputf8": _field("boolean", "Require SMTPUTF8."),
        "requiretls": _field("boolean", "Require REQUIRETLS."),
        "dsn": _field("object", "DSN parameters: `notify`, `ret`, `envid` and `orcpt`.", additionalProperties=True),
        "dkim": _any_of("The DKIM signatures to add.", _OBJECT_SCHEMA, {"type": "array", "items": {}}),
        "idempotency-key": _field("string", "Later messages with this key and recipient are not sent."),
        "idempotency-scope": _field("string", f"The namespace of `idempotency-key`. {_INJECT_SCOPE_NOTE}"),
        "message-id": _field("string", f"Replaces the generated ID. {_INJECT_SCOPE_NOTE}"),
        "route": _field("string", f"The named route to send through. {_INJECT_SCOPE_NOTE}"),
        "ips": _list_of("string", f"The source IPs to send from. {_INJECT_SCOPE_NOTE}"),
        "security": _field(
            "string", f"The TLS level. {_INJECT_SCOPE_NOTE}", enum=["optional", "opportunistic", "required", "verified"]
        ),
        "smarthost": _field(
            "object", f"The relay host to send through. {_INJECT_SCOPE_NOTE}", additionalProperties=True
        ),
        "queues": _field(
            "object", f"The queues for results and bounces. {_INJECT_SCOPE_NOTE}", additionalProperties=True
        ),
        "key": _field("string", f"The content's key in the message store. {_INJECT_SCOPE_NOTE}"),
    },
)
_ERROR_DESCRIPTIONS = {
    "401": "The token is missing, invalid or expired.",
    "403": "The token lacks the scope or permission.",
    "404": "It does not exist.",
    "409": "The current state does not allow this.",
    "413": "The body is too large.",
    "422": "A field or parameter is invalid or unknown.",
    "429": "A sending quota is used up.",
    "503": "The broker or the database is unavailable.",
    "504": "The request timed out.",
}


def install_openapi(app: FastAPI) -> None:
    """Make *app* serve the completed document."""
    generate = app.openapi

    def openapi() -> Schema:
        document = generate()  # cached by FastAPI
        if "security" not in document:
            _complete(document)
        return document

    app.openapi = openapi  # type: ignore[method-assign]  # FastAPI's documented way


def _complete(document: Schema) -> None:
    components = document["components"]
    for name in ("HTTPValidationError", "ValidationError"):
        components["schemas"].pop(name, None)
    components["schemas"] |= {"Problem": _PROBLEM_SCHEMA, "OutboxMessage": _OUTBOX_MESSAGE}
    components["securitySchemes"] = {
        "bearerAuth": {"type": "http", "scheme": "bearer", "description": "An API token from `mtaq token make`."}
    }
    document["security"] = [{"bearerAuth": []}]
    problem = {CONTENT_TYPE: {"schema": {"$ref": "#/components/schemas/Problem"}}}
    for path, operations in document["paths"].items():
        is_inject = path.endswith("/inject")
        for method, operation in operations.items():
            applies = {
                "404": "{" in path or method != "get",
                "409": method != "get",
                "413": "requestBody" in operation,
                "429": is_inject,
            }
            operation["responses"] |= {
                status: {"description": text, "content": problem}
                for status, text in _ERROR_DESCRIPTIONS.items()
                if applies.get(status, True)
            }
            if is_inject:
                schema = {"$ref": "#/components/schemas/OutboxMessage"}
                operation["requestBody"]["content"]["application/json"]["schema"] = schema
