"""One OpenTelemetry trace follows a message from SMTP through the consumer script to the remote server's reply."""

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
    """The URL of a minimal OTLP receiver, and the spans that it has received."""
    received: list[Any] = []

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            assert self.path == "/v1/traces"
            for resource in ExportTraceServiceRequest.FromString(body).resource_spans:
                received.extend(span for scope in resource.scope_spans for span in scope.spans)
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, format: str, *args: Any) -> None:
            """Suppress the access log."""

    server = ThreadingHTTPServer(("127.0.0.1", 0), Receiver)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield f"http://127.0.0.1:{server.server_address[1]}", received
    server.shutdown()
    server.server_close()


def test_receive_script_and_delivery_spans_form_one_opentelemetry_trace(
    tmp_path: Path, spans: tuple[str, list[Any]]
) -> None:
    address, received = spans
    harness = Harness(tmp_path, traces_endpoint=address, history_size=0)
    harness.relay.environment["OTEL_BSP_SCHEDULE_DELAY"] = "200"
    try:
        harness.sink.start()
        harness.relay.start()
        harness.relay.wait_ready()
        harness.send("never@example.com")
        wait_until(lambda: {"receive", "script"} <= {span.name for span in received}, "the first spans")
        wait_until(lambda: [span for span in received if span.status.message], "the failed attempt")
    finally:
        harness.relay.cleanup()
        harness.sink.cleanup()
    by_name = {span.name: span for span in received if not span.status.message}
    receive, script = by_name["receive"], by_name["script"]
    (deliver,) = [span for span in received if span.status.message]  # the bounce is part of the trace too
    assert receive.trace_id == script.trace_id == deliver.trace_id
    assert not receive.parent_span_id
    assert script.parent_span_id == receive.span_id
    assert deliver.parent_span_id == script.span_id
    assert deliver.status.message == "no such user"
    attributes = {attribute.key: attribute.value for attribute in deliver.attributes}
    assert attributes["smtp.reply.code"].int_value == 550
    assert receive.end_time_unix_nano <= deliver.end_time_unix_nano
    assert not harness.directory.exists()
