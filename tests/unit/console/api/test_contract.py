"""The API rejects what it does not understand, and its OpenAPI document describes what it does."""

from __future__ import annotations

import json

import pytest
from starlette.testclient import TestClient

from tests.support.instance import ROOT


@pytest.mark.slow
def test_unknown_query_parameter_is_rejected_without_effect(client: TestClient) -> None:
    """A mistyped dry run must not pause delivery."""
    for parameters, field in (("dry-run=true", "dry-run"), ("dry_run=true&dry_run=false", "dry_run")):
        response = client.post(f"/api/v1/pauses?{parameters}", json={"all": True})
        assert (response.status_code, response.json()["field"]) == (422, field)
    assert client.get("/api/v1/pauses").json()["rows"] == []
    assert client.get("/api/v1/messages?recipient=ann@example.com").status_code == 422
    assert client.post("/api/v1/pauses?dry_run=true", json={"all": True}).status_code == 200


def test_unpaired_surrogate_is_a_field_error(client: TestClient) -> None:
    """A complete pair is ordinary text."""
    for reason, status in (("\ud800", 422), ("😀", 200)):
        body = json.dumps({"all": True, "reason": reason})
        response = client.post("/api/v1/pauses", content=body, headers={"Content-Type": "application/json"})
        assert (response.status_code, response.json().get("field", "reason")) == (status, "reason")


@pytest.mark.slow
def test_openapi_document_covers_auth_errors_and_inject_body(client: TestClient) -> None:
    document = client.get("/api/v1/openapi.json").json()
    schemas = document["components"]["schemas"]
    [[scheme]] = document["security"]
    assert document["components"]["securitySchemes"][scheme]["scheme"] == "bearer"
    operations = [operation for methods in document["paths"].values() for operation in methods.values()]
    assert all(list(each["responses"]["422"]["content"]) == ["application/problem+json"] for each in operations)
    assert "ValidationError" not in json.dumps(document)
    outbox = json.loads((ROOT / "docs" / "schema" / "outbox.json").read_text())
    assert schemas["OutboxMessage"]["properties"].keys() - {"route"} <= outbox["properties"].keys()
    assert schemas["MessageRow"]["properties"]["for_whoever_asks"]["deprecated"]
    assert "reverse_dns" in schemas["AddressRow"]["properties"]
    assert client.get("/api").status_code == 200


@pytest.mark.slow
def test_renamed_schemas_keep_their_former_names(client: TestClient) -> None:
    schemas = client.get("/api/v1/openapi.json").json()["components"]["schemas"]
    for former_name, name in (("Now", "Dashboard"), ("Station", "PipelineStage"), ("Concern", "Alert")):
        assert schemas[former_name]["properties"] == schemas[name]["properties"]
        assert schemas[former_name]["deprecated"]
        assert "deprecated" not in schemas[name]
