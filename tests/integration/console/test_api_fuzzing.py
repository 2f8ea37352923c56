"""The REST API of a running relay, including fuzzing from its OpenAPI schema."""

from __future__ import annotations

import os
import urllib.request
from pathlib import Path

from hypothesis import HealthCheck, given, settings

from tests.support.console import console_stack
from tests.support.instance import Relay, free_port, wait_until

#: Streaming endpoints, which never finish.
STREAMS = "/(live|tail)$"
EXAMPLES = int(os.environ.get("MTAQ_API_EXAMPLES", "4"))


def _is_ready(url: str) -> bool:
    try:
        with urllib.request.urlopen(f"{url}/ready", timeout=20) as response:
            return bool(response.status == 200)
    except OSError:
        return False


def test_requests_generated_from_openapi_schema_never_cause_server_error(tmp_path: Path) -> None:
    import schemathesis  # slow to import, so keep it out of test collection
    from schemathesis.checks import not_a_server_error

    port = free_port()
    relay = Relay(tmp_path, f"embedded://{tmp_path}/queue", www_port=port, smtp_threads=1)
    url = f"http://127.0.0.1:{port}"
    try:
        relay.start()
        relay.wait_ready()
        wait_until(lambda: _is_ready(url), "the console")
        schema = schemathesis.openapi.from_url(f"{url}/api/v1/openapi.json").exclude(path_regex=STREAMS)
        tried = 0
        for found in schema.get_all_operations():
            operation = found.ok()

            @settings(
                max_examples=EXAMPLES, deadline=None, derandomize=True, database=None,
                suppress_health_check=list(HealthCheck),
            )  # fmt: skip
            @given(case=operation.as_strategy())
            def check_no_server_error(case: schemathesis.Case) -> None:
                case.call_and_validate(checks=[not_a_server_error], timeout=60)

            check_no_server_error()
            tried += 1
        assert tried > 40
    finally:
        relay.cleanup()


def test_api_submitted_mail_passes_consumer_script_and_has_status_per_recipient(tmp_path: Path) -> None:
    recipients = ["ann@example.com", "old@clinic.example"]
    with console_stack(tmp_path, www_inject_queue="inbox") as site:
        mime = {"subject": "hello", "text": "x"}
        ids = site.api_post("inject", envelope="me@example.org", recipients=recipients, mime=mime)["ids"]

        def outcomes():
            return sorted((row["id"], row["recipient"], row["outcome"]) for row in site.api_get("messages")["rows"])

        expected = sorted(zip(ids, recipients, ["delivered", "failed"], strict=True))
        wait_until(lambda: outcomes() == expected, "both results")
        assert all(id in (tmp_path / "script.log").read_text() for id in ids)
        trace = site.api_get(f"messages/{ids[0]}")
        assert (trace["message"]["status"], trace["steps"][0]["title"]) == ("delivered", "Injected")
