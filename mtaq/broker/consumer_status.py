"""The messages with which ``mtaq.client`` tells the relay what a script holds. AMQP does not reveal that.

Anyone may broadcast a query on a queue's status exchange, and each script that consumes the queue broadcasts a reply.
"""

from __future__ import annotations

from typing import NamedTuple

import orjson

_QUERY_PREFIX = b"?"
#: Starts the ID of a query that also asks for ``stored_names``, which are costly to find.
STORED_QUERY_PREFIX = "stored-"


class ConsumerStatus(NamedTuple):
    """One script's reply.

    Attributes:
        query: The ID of the query.
        consumers: The number of AMQP consumers that the script has on the queue.
        ids: The message IDs of its unacknowledged messages, oldest first.
        oldest_age_s: How long it has held the first of them.
        is_complete: False if its event loop is blocked, so that more messages may be waiting in its socket.
        stored_names: The message store objects that they may refer to; ``None`` if not asked, or from mtaq 0.3.
    """

    query: str
    consumers: int
    ids: list[str]
    oldest_age_s: float
    is_complete: bool
    stored_names: list[str] | None = None

    def encode(self) -> bytes:
        """Return the body of the broadcast."""
        return orjson.dumps(self._asdict())

    @classmethod
    def decode(cls, body: bytes) -> ConsumerStatus | None:
        """Parse a broadcast; return ``None`` if it is not a reply."""
        try:
            fields = orjson.loads(body)
            return cls(
                query=str(fields["query"]),
                consumers=int(fields["consumers"]),
                ids=list(map(str, fields["ids"])),
                oldest_age_s=float(fields["oldest_age_s"]),
                is_complete=bool(fields["is_complete"]),
                stored_names=None if fields.get("stored_names") is None else list(map(str, fields["stored_names"])),
            )
        except (ValueError, TypeError, KeyError):
            return None


def status_exchange(queue: str) -> str:
    """Return the name of the fanout exchange for queries about *queue*. The scripts declare it."""
    return f"{queue}.status"


def encode_query(id: str) -> bytes:
    """Return the body of a query."""
    return _QUERY_PREFIX + id.encode()


def decode_query(body: bytes) -> str | None:
    """Return the ID of a query, or ``None`` if the broadcast is not one."""
    return body.removeprefix(_QUERY_PREFIX).decode(errors="replace") if body.startswith(_QUERY_PREFIX) else None
