"""The sink's fast path: a connection that accepts every command and message.

It runs entirely in event loop callbacks to keep the cost per message low. A sink with TLS or faults uses ``scripted``
instead. A protocol error ends only the offending session.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import cast

from mtaq.cli.sink.host import SinkHost, build_session_info
from mtaq.cli.sink.record import SinkSessionInfo
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.server_events import Event, Mail, MessageComplete, Rcpt
from mtaq.protocols.smtp.server_session import ServerSession


class SinkConnection(asyncio.Protocol):
    """Drives a ``ServerSession`` for one connection."""

    def __init__(self, sink: SinkHost) -> None:
        self._sink = sink
        self._session = ServerSession(sink.options)
        self._transport: asyncio.Transport | None = None
        self._info: SinkSessionInfo | None = None  # created on first use
        self._message_count = 0
        self._idle_timer: asyncio.TimerHandle | None = None

    def shut_down(self) -> None:
        """Send a 421 shutdown reply and close the connection."""
        self._session.reject(codes.SHUTTING_DOWN)
        self._flush()

    # Protocol callbacks.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the greeting."""
        self._transport = cast(asyncio.Transport, transport)
        self._sink.connections.add(self.shut_down)
        self._reset_idle_timer()
        self._session.greet()
        self._process_events()

    def data_received(self, data: bytes) -> None:
        """Process the received data."""
        self._reset_idle_timer()
        self._session.receive_data(data)
        self._process_events()

    def connection_lost(self, exc: Exception | None) -> None:
        """Unregister the connection and cancel its idle timer."""
        self._transport = None
        self._sink.connections.discard(self.shut_down)
        if self._idle_timer is not None:
            self._idle_timer.cancel()

    # Session handling.

    def _process_events(self) -> None:
        session = self._session
        while self._transport is not None:
            event = session.next_event()
            if event is not None:
                self._handle_event(event)
            elif session.must_send:
                self._flush()
            else:
                break
        self._flush()

    def _handle_event(self, event: Event) -> None:
        if isinstance(event, Mail):
            self._message_count += 1
            self._session.answer(codes.SENDER_OK)
        elif isinstance(event, Rcpt):
            self._session.answer(codes.RECIPIENT_OK)
        else:
            assert isinstance(event, MessageComplete), "neither TLS nor AUTH is offered"
            self._session.answer(self._sink.accept_message(self._session_info, event))

    def _session_info(self) -> SinkSessionInfo:
        transport = self._transport
        assert transport is not None
        if self._info is None:
            socket_names = transport.get_extra_info("sockname"), transport.get_extra_info("peername")
            self._info = build_session_info(self._sink.record.next_connection_id(), *socket_names)
        return replace(self._info, helo=self._session.helo, message=self._message_count)

    def _flush(self) -> None:
        if self._transport is None:
            return
        replies = self._session.data_to_send()
        if replies:
            self._transport.write(replies)
        if self._session.state == "finished":
            self._transport.close()

    def _reset_idle_timer(self) -> None:
        """Restart the idle timer if more than half of the timeout has elapsed.

        Restarting it on every read would be too slow.
        """
        if (
            self._idle_timer is None
            or self._idle_timer.when() < asyncio.get_running_loop().time() + self._sink.options.timeout_s / 2
        ):
            if self._idle_timer is not None:
                self._idle_timer.cancel()
            self._idle_timer = asyncio.get_running_loop().call_later(self._sink.options.timeout_s, self._on_timeout)

    def _on_timeout(self) -> None:
        self._session.reject(codes.TIMEOUT)
        self._flush()
