"""A client that openapi-python-client generates from the OpenAPI document sends a message and reads its outcome."""

from __future__ import annotations

import importlib
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.console import console_stack
from tests.support.instance import ROOT, wait_until

pytestmark = pytest.mark.peers

GENERATOR_VERSION = "0.29.1"


def _install_generator() -> Path:
    """Install the generator once, in its own environment, and return its program."""
    environment = ROOT / ".venv" / f"openapi-python-client-{GENERATOR_VERSION}"
    program = environment / "bin" / "openapi-python-client"
    if not program.exists():
        subprocess.run([sys.executable, "-m", "venv", "--clear", "--without-pip", environment], check=True)
        pip = [sys.executable, "-m", "pip", "--python", str(environment / "bin" / "python"), "install", "--quiet"]
        subprocess.run([*pip, "--no-compile", f"openapi-python-client=={GENERATOR_VERSION}"], check=True)
    return program


def test_client_generated_from_openapi_schema_submits_mail_and_reads_outcome(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    generator, configuration = _install_generator(), tmp_path / "generator.json"
    # The generator skips text/csv with a warning, but the released API lists it for the suppression import.
    configuration.write_text('{"post_hooks": [], "content_type_overrides": {"text/csv": "application/octet-stream"}}')
    with console_stack(tmp_path) as relay:
        token = relay.api_post("tokens", name="shop", scopes=["send"])["token"]
        options = ["--meta", "none", "--config", str(configuration), "--output-path", str(tmp_path / "generated")]
        url = f"{relay.url}/api/v1/openapi.json"
        subprocess.run([generator, "generate", "--url", url, *options, "--fail-on-warning"], check=True)
        monkeypatch.syspath_prepend(tmp_path)
        package, models = importlib.import_module("generated"), importlib.import_module("generated.models")
        inject = importlib.import_module("generated.api.default.inject_api_v1_inject_post")
        get_message = importlib.import_module("generated.api.default.message_api_v1_messages_id_get")

        with package.AuthenticatedClient(relay.url, token=token) as client:
            wait_until(lambda: get_message.sync("none", client=client).status == 404, "the token to be loaded")
            problem = inject.sync(client=client, body=models.OutboxMessage(recipient="no address", mime="\r\n"))
            assert (problem.status, problem.field) == (422, "recipient")
            message = models.OutboxMessage(
                recipient="ann@example.com", envelope="ada@example.org", mime="Subject: hello\r\n\r\nIt works.\r\n"
            )
            [id] = inject.sync(client=client, body=message).ids
            wait_until(lambda: get_message.sync(id, client=client).message.outcome != "waiting", "the outcome")
            row = get_message.sync(id, client=client).message
        assert (row.status, row.reply_code, row.mx_host) == ("delivered", 250, "mx1.example.com")
        assert relay.arrivals("ann@example.com") == 1
