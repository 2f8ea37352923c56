"""One OpenTelemetry trace for a message, from SMTP through the script to the mail host's answer."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from tests.integration.telemetry.test_history import Harness
from tests.support.instance import wait_until


@pytest.fixture
def spans() -> Iterator[tuple[str, list[Any]]]:
    """The address of a small OTLP receiver, and the spans that it has got."""
    got: list[Any] = []

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            assert self.path == "/v1/traces"
            for resource in ExportTraceServiceRequest.FromString(body).resource_spans:
                got.extend(span for scope in resource.scope_spans for span in scope.spans)
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, format: str, *args: Any) -> None:
            """Visits are not logged."""

    server = ThreadingHTTPServer(("127.0.0.1", 0), Receiver)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield f"http://127.0.0.1:{server.server_address[1]}", got
    server.shutdown()
    server.server_close()


def test_one_trace_from_smtp_to_the_last_answer(tmp_path: Path, spans: tuple[str, list[Any]]) -> None:
    """Reception is the root, the script its child, and the attempt the script's; also without a history on disk."""
    address, got = spans
    harness = Harness(tmp_path, traces_endpoint=address, history_size=0)
    harness.relay.environment["OTEL_BSP_SCHEDULE_DELAY"] = "200"
    try:
        harness.sink.start()
        harness.relay.start()
        harness.relay.wait_ready()
        harness.send("never@example.com")
        wait_until(lambda: {"receive", "script"} <= {span.name for span in got}, "the first spans")
        wait_until(lambda: [span for span in got if span.status.message], "the failed attempt")
    finally:
        harness.relay.cleanup()
        harness.sink.cleanup()
    by_name = {span.name: span for span in got if not span.status.message}
    receive, script = by_name["receive"], by_name["script"]
    (deliver,) = [span for span in got if span.status.message]  # the notice to the sender is in the trace, too
    assert receive.trace_id == script.trace_id == deliver.trace_id
    assert not receive.parent_span_id
    assert script.parent_span_id == receive.span_id
    assert deliver.parent_span_id == script.span_id
    assert deliver.status.message == "no such user"
    told = {attribute.key: attribute.value for attribute in deliver.attributes}
    assert told["smtp.reply.code"].int_value == 550
    assert receive.end_time_unix_nano <= deliver.end_time_unix_nano
    assert not harness.directory.exists()
