"""Requests that reach the console while it is still starting."""

from __future__ import annotations

import contextlib
import socket

import httpx

from tests.support.instance import Relay, free_port, wait_until
from tests.support.waiting import MAX_WAIT_S

MAIL = {"envelope": "ada@example.org", "recipient": "bob@example.com", "mime": "Subject: x\r\n\r\nx\r\n"}


def inject_during_startup(directory, address, command="run"):
    """Start *command*, submit a message as soon as the port is open, and return the response."""
    port = free_port()
    relay = Relay(directory, address, command=command, www_port=port)
    with contextlib.ExitStack() as stack:
        client = stack.enter_context(httpx.Client(timeout=MAX_WAIT_S, trust_env=False))
        stack.callback(relay.cleanup)
        relay.start()

        def inject():
            with contextlib.suppress(httpx.ConnectError):
                return client.post(f"http://127.0.0.1:{port}/api/v1/inject", json=MAIL)

        return wait_until(inject, "the console's port to open")


def test_first_request_can_submit_mail_to_rabbitmq(tmp_path, rabbitmq):
    response = inject_during_startup(tmp_path, rabbitmq.address)
    assert response.status_code == 202, response.text


def test_first_request_can_submit_mail_to_embedded_queue(tmp_path):
    response = inject_during_startup(tmp_path, f"embedded://{tmp_path}/queue")
    assert response.status_code == 202, response.text


def test_console_starts_and_reports_the_error_when_broker_refuses_connections(tmp_path):
    response = inject_during_startup(tmp_path, f"amqp://guest:guest@127.0.0.1:{free_port()}/", "console")
    assert response.status_code == 503
    assert "cannot connect" in response.json()["detail"]


def test_console_starts_when_broker_does_not_respond(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as silent_broker:
        address = f"amqp://guest:guest@127.0.0.1:{silent_broker.getsockname()[1]}/"
        response = inject_during_startup(tmp_path, address, "console")
    assert response.status_code == 503
    assert "RabbitMQ is unavailable" in response.json()["detail"]
