# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Track a channel's settled deliveries and combine them into as few frames as possible.

Consecutive acks become one frame with ``multiple`` (AMQP 0-9-1 §1.8.3.13). Frames must be sent in the order returned,
or a multiple ack could acknowledge a message that should be requeued.
"""

from __future__ import annotations

from typing import NamedTuple


class Settlement(NamedTuple):
    """An ack or nack frame to send.

    Attributes:
        delivery_tag: The delivery to settle.
        requeue: Whether to requeue it instead of acknowledging it.
        multiple: Whether to acknowledge all earlier deliveries too.
    """

    delivery_tag: int
    requeue: bool = False
    multiple: bool = False


class AckLedger:
    """Tracks which deliveries on a channel were acked or requeued. Delivery tags count up from 1."""

    def __init__(self) -> None:
        self._settled_up_to = 0
        self._settled_out_of_order: set[int] = set()
        self._tags_to_ack: set[int] = set()
        self._tags_to_requeue: list[int] = []

    def settle(self, delivery_tag: int, *, requeue: bool) -> bool:
        """Record an ack or requeue; return ``False`` if the delivery was already settled."""
        if delivery_tag <= self._settled_up_to or delivery_tag in self._settled_out_of_order:
            return False
        self._settled_out_of_order.add(delivery_tag)
        if requeue:
            self._tags_to_requeue.append(delivery_tag)
        else:
            self._tags_to_ack.add(delivery_tag)
        return True

    def drain(self) -> list[Settlement]:
        """Return the frames for deliveries settled since the last call."""
        while self._settled_up_to + 1 in self._settled_out_of_order:
            self._settled_up_to += 1
            self._settled_out_of_order.remove(self._settled_up_to)
        contiguous_tags = [tag for tag in self._tags_to_ack if tag <= self._settled_up_to]
        out_of_order_tags = sorted(tag for tag in self._tags_to_ack if tag > self._settled_up_to)
        settlements = [Settlement(tag, requeue=True) for tag in self._tags_to_requeue]
        if contiguous_tags:
            settlements.append(Settlement(max(contiguous_tags), multiple=len(contiguous_tags) > 1))
        settlements += [Settlement(tag) for tag in out_of_order_tags]
        self._tags_to_ack.clear()
        self._tags_to_requeue.clear()
        return settlements
