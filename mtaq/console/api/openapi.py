"""Add authentication, error responses and the ``inject`` request body to FastAPI's OpenAPI document."""

from __future__ import annotations

from typing import Any

from fastapi import FastAPI

from mtaq.console.problems import CONTENT_TYPE

Schema = dict[str, Any]


def _build_field_schema(json_type: str, description: str, **keywords: Any) -> Schema:
    return {"type": json_type, "description": description, **keywords}


def _list_of(item_type: str, description: str) -> Schema:
    return _build_field_schema("array", description, items={"type": item_type})


def _any_of(description: str, *schemas: Schema) -> Schema:
    return {"description": description, "anyOf": list(schemas)}


_STRING_SCHEMA: Schema = {"type": "string"}
_OBJECT_SCHEMA: Schema = {"type": "object", "additionalProperties": True}
_TIME_FORMAT_NOTE = "YYYY-MM-DD HH:MM:SS, in UTC unless it has an offset"
_INJECT_SCOPE_NOTE = "Requires the `inject` scope."

_PROBLEM_SCHEMA = _build_field_schema(
    "object",
    "An error, as RFC 9457 problem details.",
    required=["type", "title", "status", "detail"],
    properties={
        "type": _build_field_schema("string", "Always `about:blank`."),
        "title": _build_field_schema("string", "The HTTP status phrase."),
        "status": _build_field_schema("integer", "The HTTP status."),
        "detail": _build_field_schema("string", "What went wrong."),
        "field": _build_field_schema("string", "The invalid field, parameter or header, if there is one."),
    },
)
_OUTBOX_MESSAGE = _build_field_schema(
    "object",
    "A message to one recipient. It needs `mime`, `mime-base64` or `key`. Other properties are copied to its result.",
    required=["recipient"],
    additionalProperties=True,
    properties={
        "recipient": _build_field_schema("string", "The envelope recipient."),
        "envelope": _build_field_schema("string", "The envelope sender; empty for the null sender."),
        "mime": _any_of(
            "The raw message, or an object with `from`, `subject`, `text` and `html`.", _STRING_SCHEMA, _OBJECT_SCHEMA
        ),
        "mime-base64": _build_field_schema("string", "The raw message in base64, if it is not UTF-8."),
        "data": _build_field_schema(
            "object", "Template variables. They turn `mime` into a template.", additionalProperties=True
        ),
        "inlinecss": _build_field_schema("boolean", "Move style sheets into the HTML elements."),
        "headers": _build_field_schema("object", "Header edits to apply before sending.", additionalProperties=True),
        "tags": _list_of("string", "Labels for searches and rules."),
        "pool": _build_field_schema("string", "The IP pool to send from."),
        "priority": _build_field_schema("integer", "Higher numbers are sent first.", minimum=0),
        "delayed": _build_field_schema("string", f"The earliest delivery time: {_TIME_FORMAT_NOTE}."),
        "nextattempt": _build_field_schema("object", "Like `delayed`.", properties={"time": _STRING_SCHEMA}),
        "maxdelivertime": _build_field_schema("string", f"When to give up: {_TIME_FORMAT_NOTE}."),
        "maxattempts": _build_field_schema("integer", "The maximum number of attempts; 0 for no limit.", minimum=0),
        "retries": _list_of("integer", "The seconds between attempts."),
        "keepmime": _build_field_schema("boolean", "Keep the content in the result, so that it can be resent."),
        "body": _build_field_schema("string", "The SMTP BODY type.", enum=["7bit", "8bitmime", "binarymime"]),
        "smtputf8": _build_field_schema("boolean", "Require SMTPUTF8."),
        "requiretls": _build_field_schema("boolean", "Require REQUIRETLS."),
        "dsn": _build_field_schema(
            "object", "DSN parameters: `notify`, `ret`, `envid` and `orcpt`.", additionalProperties=True
        ),
        "dkim": _any_of("The DKIM signatures to add.", _OBJECT_SCHEMA, {"type": "array", "items": {}}),
        "idempotency-key": _build_field_schema("string", "Later messages with this key and recipient are not sent."),
        "idempotency-scope": _build_field_schema("string", f"The namespace of `idempotency-key`. {_INJECT_SCOPE_NOTE}"),
        "message-id": _build_field_schema("string", f"Replaces the generated ID. {_INJECT_SCOPE_NOTE}"),
        "route": _build_field_schema("string", f"The named route to send through. {_INJECT_SCOPE_NOTE}"),
        "ips": _list_of("string", f"The source IPs to send from. {_INJECT_SCOPE_NOTE}"),
        "security": _build_field_schema(
            "string", f"The TLS level. {_INJECT_SCOPE_NOTE}", enum=["optional", "opportunistic", "required", "verified"]
        ),
        "smarthost": _build_field_schema(
            "object", f"The relay host to send through. {_INJECT_SCOPE_NOTE}", additionalProperties=True
        ),
        "queues": _build_field_schema(
            "object", f"The queues for results and bounces. {_INJECT_SCOPE_NOTE}", additionalProperties=True
        ),
        "key": _build_field_schema("string", f"The content's key in the message store. {_INJECT_SCOPE_NOTE}"),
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

#: The former names of schemas, which code that was generated from the document may still use.
_FORMER_SCHEMA_NAMES = {
    "ChosenMessages": "SelectedMessages",
    "ChosenRecipients": "SelectedRecipients",
    "Concern": "Alert",
    "DeadGroup": "DeadLetterGroup",
    "Dialogue": "Transcript",
    "DialogueLine": "TranscriptLine",
    "EntryField": "RuleField",
    "EntryList": "RuleList",
    "EntryRow": "RuleRow",
    "LineMistake": "InvalidLine",
    "MessageStory": "TraceDetails",
    "Now": "Dashboard",
    "QueueAnswer": "QueueSummary",
    "RefusedClient": "RejectedClient",
    "ReportAnswer": "ReportTable",
    "SigningAnswer": "SigningStatus",
    "SiteAnswer": "SiteDetails",
    "Station": "PipelineStage",
    "StoryStep": "TraceRow",
}


def install_openapi(app: FastAPI) -> None:
    """Make the application serve the extended OpenAPI document instead of FastAPI's default one."""
    generate_base_document = app.openapi

    def openapi() -> Schema:
        document = generate_base_document()  # cached by FastAPI
        if "security" not in document:
            _complete_document(document)
        return document

    app.openapi = openapi  # type: ignore[method-assign]  # FastAPI's documented way


def _complete_document(document: Schema) -> None:
    components = document["components"]
    for name in ("HTTPValidationError", "ValidationError"):
        components["schemas"].pop(name, None)
    components["schemas"] |= {"Problem": _PROBLEM_SCHEMA, "OutboxMessage": _OUTBOX_MESSAGE}
    for former_name, name in _FORMER_SCHEMA_NAMES.items():
        components["schemas"][former_name] = components["schemas"][name] | {"title": former_name, "deprecated": True}
    components["securitySchemes"] = {
        "bearerAuth": {"type": "http", "scheme": "bearer", "description": "An API token from `mtaq token make`."}
    }
    document["security"] = [{"bearerAuth": []}]
    problem_content = {CONTENT_TYPE: {"schema": {"$ref": "#/components/schemas/Problem"}}}
    for path, operations in document["paths"].items():
        is_inject = path.endswith("/inject")
        for method, operation in operations.items():
            is_applicable_by_status = {
                "404": "{" in path or method != "get",
                "409": method != "get",
                "413": "requestBody" in operation,
                "429": is_inject,
            }
            operation["responses"] |= {
                status: {"description": text, "content": problem_content}
                for status, text in _ERROR_DESCRIPTIONS.items()
                if is_applicable_by_status.get(status, True)
            }
            if is_inject:
                schema = {"$ref": "#/components/schemas/OutboxMessage"}
                operation["requestBody"]["content"]["application/json"]["schema"] = schema
