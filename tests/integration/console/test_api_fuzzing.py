"""The API against its own description: whatever is sent, an answer is never a failure of the server."""

from __future__ import annotations

import os
import urllib.request
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings

from tests.support.console import console_stack
from tests.support.instance import Relay, free_port, wait_until

pytestmark = pytest.mark.extended

#: What never ends by itself.
STREAMS = "/(live|tail)$"
EXAMPLES = int(os.environ.get("MTAQ_API_EXAMPLES", "4"))


def _is_ready(url: str) -> bool:
    try:
        with urllib.request.urlopen(f"{url}/ready", timeout=20) as answer:
            return bool(answer.status == 200)
    except OSError:
        return False


def test_no_request_makes_the_server_fail(tmp_path: Path) -> None:
    """Mistakes are the sender's, and told as such."""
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
            def fails_never(case: schemathesis.Case) -> None:
                case.call_and_validate(checks=[not_a_server_error], timeout=60)

            fails_never()
            tried += 1
        assert tried > 40
    finally:
        relay.cleanup()


def test_api_mail_passes_the_script_and_has_one_status_per_recipient(tmp_path: Path) -> None:
    recipients = ["ann@example.com", "old@clinic.example"]
    with console_stack(tmp_path, www_inject_queue="inbox") as site:
        mime = {"subject": "hello", "text": "x"}
        ids = site.api_post("inject", envelope="me@example.org", recipients=recipients, mime=mime)["ids"]

        def outcomes():
            return sorted((row["id"], row["recipient"], row["outcome"]) for row in site.api_get("messages")["rows"])

        expected = sorted(zip(ids, recipients, ["delivered", "failed"], strict=True))
        wait_until(lambda: outcomes() == expected, "both results")
        assert all(id in (tmp_path / "script.log").read_text() for id in ids)
        story = site.api_get(f"messages/{ids[0]}")
        assert (story["message"]["status"], story["steps"][0]["title"]) == ("delivered", "Injected")
