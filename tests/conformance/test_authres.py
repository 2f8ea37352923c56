"""Authentication-Results test vectors from authres and go-msgauth, and forged headers."""

from __future__ import annotations

from typing import Any

import pytest

from mtaq.protocols.mailauth.authres import AuthresSyntaxError, format_authres, parse_authres
from mtaq.protocols.mailauth.authres_forged import remove_forged_results
from tests.conformance.vectors import departs, params

OURS = "mx.relay.test"
READABLE = [param for param in params("authres/authres") if "error" not in param.values[0]["parsed"]]


def parsed(field: str) -> dict[str, Any]:
    """Parse a header into the format of the vectors."""
    try:
        read = parse_authres(field.partition(":")[2].encode())
    except AuthresSyntaxError:
        return {"error": "SyntaxError"}
    return {
        "authserv_id": read.authserv_id,
        "version": read.version,
        "results": [
            {
                "method": verdict.method,
                "result": verdict.result,
                "reason": verdict.reason,
                "properties": [[*name.split(".", 1), value] for name, value in verdict.properties],
            }
            for verdict in read.verdicts
        ],
    }


@pytest.mark.parametrize("case", params("authres/authres"))
def test_authentication_results_parsing_matches_test_vectors(case: dict[str, Any]) -> None:
    assert (parsed(case["header"]) == case["parsed"]) is not departs("authres/authres", case["id"])


@pytest.mark.parametrize("case", READABLE)
def test_authentication_results_header_survives_parsing_and_formatting(case: dict[str, Any]) -> None:
    read = parse_authres(case["header"].partition(":")[2].encode())
    again = parse_authres(format_authres(read.authserv_id, read.verdicts).partition(b":")[2])
    assert (again.authserv_id, again.verdicts) == (read.authserv_id, read.verdicts)


@pytest.mark.parametrize("case", params("authres/forged"))
def test_forged_authentication_results_headers_are_removed_and_others_kept(case: dict[str, Any]) -> None:
    before, field, after = b"Subject: a\r\n", case["header"].encode() + b"\r\n", b"To: b\r\n\r\nbody\r\n"
    kept = field if case["expect"] == "keep" else b""
    is_met = remove_forged_results(before + field + after, OURS) == before + kept + after
    assert is_met is not departs("authres/forged", case["id"])
