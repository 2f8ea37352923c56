# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Reassemble deliveries from raw frames, bypassing ``aiormq`` (see ``broker.rabbitmq.wire``)."""

from __future__ import annotations

from collections.abc import Callable

from mtaq.broker.rabbitmq.frames import DELIVER, HEADER, METHOD, ContentProperties, read_deliver, read_properties

#: Called with the delivery tag, ``redelivered`` flag, properties and body.
OnDelivery = Callable[[int, bool, ContentProperties, bytes], None]


class DeliveryAssembler:
    """A frame handler for a channel with one consumer."""

    def __init__(self, on_delivery: OnDelivery) -> None:
        self._on_delivery = on_delivery
        self._current_delivery: tuple[int, bool] | None = None
        self._properties = ContentProperties(0)
        self._chunks: list[bytes] = []
        self._remaining_bytes = 0

    def handle_frame(self, frame_type: int, payload: bytes) -> bool:
        """Consume a frame; return false if it is not part of a delivery."""
        if frame_type == METHOD:
            if payload[:4] != DELIVER:
                return False
            self._current_delivery = read_deliver(payload)
            return True
        if self._current_delivery is None:
            return False
        if frame_type == HEADER:
            self._properties = read_properties(payload)
            self._remaining_bytes = self._properties.size_bytes
        else:
            self._chunks.append(payload)
            self._remaining_bytes -= len(payload)
        if self._remaining_bytes <= 0:
            self._finish_delivery(*self._current_delivery)
        return True

    def _finish_delivery(self, delivery_tag: int, redelivered: bool) -> None:
        chunks, self._chunks, self._current_delivery = self._chunks, [], None
        body = chunks[0] if len(chunks) == 1 else b"".join(chunks)
        self._on_delivery(delivery_tag, redelivered, self._properties, body)
