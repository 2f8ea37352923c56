"""The API reference page, rendered from the OpenAPI schema because Swagger UI loads external scripts."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from fastapi import APIRouter, Request
from fastapi.responses import HTMLResponse

from mtaq.console.auth.permissions import get_required_scope
from mtaq.console.pages.view import render_page
from mtaq.console.schemas.common import Headline

router = APIRouter()


class Parameter(NamedTuple):
    """A request parameter or response field."""

    name: str
    type: str
    help: str
    is_required: bool


class Operation(NamedTuple):
    """An API operation."""

    method: str
    path: str
    summary: str
    scope: str
    request_fields: list[Parameter]
    response_fields: list[Parameter]


@router.get("/api", name="page:reference")
async def reference(request: Request) -> HTMLResponse:
    """List every API operation with its fields and required scope."""
    document = request.app.openapi()
    operations = list(list_operations(document))
    detail = "Authenticate with `Authorization: Bearer …`. Add `dry_run=true` to preview any change."
    headline = Headline(text=f"API reference: {len(operations)} operations.", more=detail)
    frame = await request.app.state.console.frame()
    return render_page(request, "reference.html", frame, "settings", headline=headline, operations=operations)


def list_operations(document: Mapping[str, Any]) -> Iterator[Operation]:
    """Yield the operations of an OpenAPI document in order."""
    schemas = document["components"]["schemas"]
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            parameters = [
                Parameter(
                    parameter["name"],
                    _describe_type(parameter["schema"]),
                    parameter.get("description", ""),
                    bool(parameter.get("required")),
                )
                for parameter in operation.get("parameters", ())
            ]
            if "requestBody" in operation:
                parameters += _list_fields(operation["requestBody"]["content"], schemas)
            response: Mapping[str, Any] = next(
                (candidate for code, candidate in operation["responses"].items() if code.startswith("2")), {}
            )
            yield Operation(
                method.upper(), path, operation.get("description") or operation.get("summary", ""),
                get_required_scope(method.upper(), path), parameters,
                _list_fields(response.get("content", {}), schemas),
            )  # fmt: skip


def _list_fields(content: Mapping[str, Any], schemas: Mapping[str, Any]) -> list[Parameter]:
    schema = content.get("application/json", {}).get("schema", {})
    name = schema.get("$ref", schema.get("items", {}).get("$ref", "")).rpartition("/")[2]
    model = schemas.get(name, {})
    required_names = model.get("required", ())
    return [
        Parameter(field, _describe_type(field_schema), field_schema.get("description", ""), field in required_names)
        for field, field_schema in model.get("properties", {}).items()
    ]


def _describe_type(schema: Mapping[str, Any]) -> str:
    """Describe a schema's type briefly: ``string``, ``list of SiteRow``, ``one of view, operate``."""
    if "$ref" in schema:
        return str(schema["$ref"]).rpartition("/")[2]
    if "anyOf" in schema:
        return " or ".join(dict.fromkeys(_describe_type(alternative) for alternative in schema["anyOf"]))
    if "enum" in schema:
        return f"one of {', '.join(map(str, schema['enum']))}"
    if schema.get("type") == "array":
        return f"list of {_describe_type(schema.get('items', {}))}"
    return str(schema.get("type", "any"))
