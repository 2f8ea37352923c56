"""The sink's fast path: a connection that accepts every command and message.

It runs entirely in event loop callbacks to keep the cost per message low. A sink with TLS or faults uses ``scripted``
instead. A protocol error ends only the offending session.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import cast

from mtaq.sink.host import SinkHost, ends_of
from mtaq.sink.record import Ends
from mtaq.smtp import codes
from mtaq.smtp.server_events import Event, Mail, MessageComplete, Rcpt
from mtaq.smtp.server_session import ServerSession


class SinkConnection(asyncio.Protocol):
    """Drives a ``ServerSession`` for one connection."""

    def __init__(self, sink: SinkHost) -> None:
        self._sink = sink
        self._session = ServerSession(sink.options)
        self._transport: asyncio.Transport | None = None
        self._ends: Ends | None = None  # created on first use
        self._messages = 0
        self._idle: asyncio.TimerHandle | None = None

    def shut_down(self) -> None:
        """Send a 421 shutdown reply and close the connection."""
        self._session.refuse(codes.SHUTTING_DOWN)
        self._flush()

    # Protocol callbacks.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the greeting."""
        self._transport = cast(asyncio.Transport, transport)
        self._sink.connections.add(self.shut_down)
        self._watch()
        self._session.greet()
        self._pump()

    def data_received(self, data: bytes) -> None:
        """Process the received data."""
        self._watch()
        self._session.receive_data(data)
        self._pump()

    def connection_lost(self, exc: Exception | None) -> None:
        """Unregister the connection and cancel its idle timer."""
        self._transport = None
        self._sink.connections.discard(self.shut_down)
        if self._idle is not None:
            self._idle.cancel()

    # Session handling.

    def _pump(self) -> None:
        session = self._session
        while self._transport is not None:
            event = session.next_event()
            if event is not None:
                self._decide(event)
            elif session.must_send:
                self._flush()
            else:
                break
        self._flush()

    def _decide(self, event: Event) -> None:
        if isinstance(event, Mail):
            self._messages += 1
            self._session.answer(codes.SENDER_OK)
        elif isinstance(event, Rcpt):
            self._session.answer(codes.RECIPIENT_OK)
        else:
            assert isinstance(event, MessageComplete), "neither TLS nor AUTH is offered"
            self._session.answer(self._sink.take(self._ends_now, event))

    def _ends_now(self) -> Ends:
        transport = self._transport
        assert transport is not None
        if self._ends is None:
            names = transport.get_extra_info("sockname"), transport.get_extra_info("peername")
            self._ends = ends_of(self._sink.record.next_connection(), *names)
        return replace(self._ends, helo=self._session.helo, message=self._messages)

    def _flush(self) -> None:
        if self._transport is None:
            return
        replies = self._session.data_to_send()
        if replies:
            self._transport.write(replies)
        if self._session.state == "finished":
            self._transport.close()

    def _watch(self) -> None:
        """Restart the idle timer, but only once half of it has elapsed, to keep the cost per read low."""
        if (
            self._idle is None
            or self._idle.when() < asyncio.get_running_loop().time() + self._sink.options.timeout_s / 2
        ):
            if self._idle is not None:
                self._idle.cancel()
            self._idle = asyncio.get_running_loop().call_later(self._sink.options.timeout_s, self._time_out)

    def _time_out(self) -> None:
        self._session.refuse(codes.TIMEOUT)
        self._flush()
