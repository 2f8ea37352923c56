"""The queues in which messages wait after ``mtaq script`` has failed on them.

A message waits outside the queue that it came from, so that it takes no prefetch slot, and arrives in ``QUEUE.retry``
when it is due. RabbitMQ has one queue with a TTL for each delay, such as ``QUEUE.retry.30s``. The embedded queue delays
messages in ``QUEUE.retry`` itself. All are ordinary registered queues to the rest of mtaq.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from mtaq.model.queue_message import QueueSpec

RETRY_DELAYS_S = (5, 30, 300)

_SUFFIX = ".retry"


class WaitingPlace(NamedTuple):
    """The ``queue`` and ``delayed`` arguments of a ``Broker.scan`` for messages that are not due yet."""

    queue: str
    delayed: bool


class RetryQueues(NamedTuple):
    """The retry queues of *queue*."""

    queue: str
    is_embedded: bool

    @property
    def due_queue(self) -> str:
        """The queue in which messages arrive when they are due."""
        return self.queue + _SUFFIX

    @property
    def waiting_places(self) -> list[WaitingPlace]:
        """Where messages wait, shortest delay first."""
        if self.is_embedded:
            return [WaitingPlace(self.due_queue, True)]
        return [WaitingPlace(self.route(delay_s)[0], False) for delay_s in RETRY_DELAYS_S]

    def route(self, delay_s: int) -> tuple[str, float]:
        """Return the queue and the ``delay_s`` to publish with, for one of the ``RETRY_DELAYS_S``."""
        return (self.due_queue, delay_s) if self.is_embedded else (f"{self.due_queue}.{delay_s}s", 0.0)

    def list_specs(self, dead_letter_queue: str | None = None) -> list[QueueSpec]:
        """Return the queues to declare."""
        if self.is_embedded:
            return [QueueSpec(name=self.due_queue, ladder=True)]
        return [
            QueueSpec(name=self.due_queue, dead_letter_to=dead_letter_queue),
            *(
                QueueSpec(name=self.route(delay_s)[0], ttl_s=delay_s, dead_letter_to=self.due_queue)
                for delay_s in RETRY_DELAYS_S
            ),
        ]


def find_retry_queues(names: Iterable[str], *, is_embedded: bool) -> list[RetryQueues]:
    """Return the complete sets of retry queues among *names*, which is the result of ``Broker.list_queues``."""
    known_names = set(names)
    candidates = (
        RetryQueues(name.removesuffix(_SUFFIX), is_embedded) for name in known_names if name.endswith(_SUFFIX)
    )
    return sorted(each for each in candidates if known_names.issuperset(spec.name for spec in each.list_specs()))
