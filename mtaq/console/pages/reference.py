"""The API reference page, rendered from the OpenAPI schema because Swagger UI loads external scripts."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from fastapi import APIRouter, Request
from fastapi.responses import HTMLResponse

from mtaq.console.answers import Headline
from mtaq.console.pages.view import page
from mtaq.console.rights import scope_for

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
    asked: list[Parameter]
    answered: list[Parameter]


@router.get("/api", name="page:reference")
async def reference(request: Request) -> HTMLResponse:
    """List every API operation with its fields and required scope."""
    described = request.app.openapi()
    operations = list(operations_of(described))
    more = "Authenticate with `Authorization: Bearer …`. Every change accepts `dry_run=true`."
    head = Headline(text=f"API reference: {len(operations)} operations.", more=more)
    frame = await request.app.state.console.frame()
    return page(request, "reference.html", frame, "settings", headline=head, operations=operations)


def operations_of(described: Mapping[str, Any]) -> Iterator[Operation]:
    """Yield the operations of an OpenAPI document in order."""
    schemas = described["components"]["schemas"]
    for path, methods in described["paths"].items():
        for method, about in methods.items():
            asked = [
                Parameter(each["name"], _type(each["schema"]), each.get("description", ""), bool(each.get("required")))
                for each in about.get("parameters", ())
            ]
            if "requestBody" in about:
                asked += _fields(about["requestBody"]["content"], schemas)
            answer: Mapping[str, Any] = next(
                (found for code, found in about["responses"].items() if code.startswith("2")), {}
            )
            yield Operation(
                method.upper(), path, about.get("description") or about.get("summary", ""),
                scope_for(method.upper(), path), asked, _fields(answer.get("content", {}), schemas),
            )  # fmt: skip


def _fields(content: Mapping[str, Any], schemas: Mapping[str, Any]) -> list[Parameter]:
    schema = content.get("application/json", {}).get("schema", {})
    name = schema.get("$ref", schema.get("items", {}).get("$ref", "")).rpartition("/")[2]
    about = schemas.get(name, {})
    required = about.get("required", ())
    return [
        Parameter(field, _type(each), each.get("description", ""), field in required)
        for field, each in about.get("properties", {}).items()
    ]


def _type(schema: Mapping[str, Any]) -> str:
    """Describe a schema's type briefly: ``string``, ``list of SiteRow``, ``one of view, operate``."""
    if "$ref" in schema:
        return str(schema["$ref"]).rpartition("/")[2]
    if "anyOf" in schema:
        return " or ".join(dict.fromkeys(_type(each) for each in schema["anyOf"]))
    if "enum" in schema:
        return f"one of {', '.join(map(str, schema['enum']))}"
    if schema.get("type") == "array":
        return f"list of {_type(schema.get('items', {}))}"
    return str(schema.get("type", "any"))
