"""Save rejected mail to a queue for inspection (``rabbitmq-refused``).

This is best effort and never delays or changes the reply. Beyond ``MAX_IN_FLIGHT_BYTES``, copies are counted and
discarded, so that a flood of rejections cannot exhaust memory or the publish window.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from datetime import datetime

from mtaq.broker.port import Broker
from mtaq.model.address import Address
from mtaq.model.errors import BrokerError
from mtaq.model.identity import RANDOM_BYTES, transaction_id
from mtaq.model.parcel import INBOX_TYPE, Parcel
from mtaq.receive.message import ReceivedMessage, Refusal, SessionFacts, encode_inbox
from mtaq.receive.publish import publish_all
from mtaq.smtp.server_events import MailTransaction
from mtaq.telemetry.metrics import counter

#: Limit on rejected mail being published, including overhead.
MOST_BYTES = 32 * 1024 * 1024

#: Approximate size of a message's JSON without its content.
BESIDE_BYTES = 4096

KEPT = counter("mtaq_evidence_kept", "Rejected messages saved to rabbitmq-refused, counted per recipient.")
LOST = counter("mtaq_evidence_lost", "Rejected messages that could not be saved to rabbitmq-refused.")


class Evidence:
    """Publishes rejected messages, if a queue is configured."""

    def __init__(
        self,
        queue: str | None,
        *,
        broker: Broker,
        watch: Callable[[asyncio.Task[None]], None],
        server_id: str,
        clock: Callable[[], datetime],
    ) -> None:
        """Publish to *queue*.

        Args:
            track_task: Keeps a reference to each background task.
            server_id: Prefix of message IDs.
            clock: Timezone-aware wall clock.
        """
        self._server_id = server_id
        self._clock = clock
        self._queue = queue
        self._broker = broker
        self._watch = watch
        self._under_way_bytes = 0

    def keep(self, message: ReceivedMessage, refusal: Refusal) -> None:
        """Save a permanently rejected message in the background."""
        if self._queue is None or refusal.reply.is_transient:
            return
        size_bytes = (len(message.content) + BESIDE_BYTES) * len(message.recipients)
        if self._under_way_bytes and self._under_way_bytes + size_bytes > MOST_BYTES:
            LOST.inc(len(message.recipients))
            return
        self._under_way_bytes += size_bytes
        self._watch(asyncio.get_running_loop().create_task(self._store(self._queue, message, refusal, size_bytes)))

    def keep_envelope(
        self, refusal: Refusal, facts: SessionFacts, sender: Address | None, path: Address | None
    ) -> None:
        """Save an envelope rejected at MAIL or, if *recipient* is given, at RCPT."""
        if self._queue is None or refusal.reply.is_transient:
            return
        transaction = MailTransaction(reverse_path=sender, forward_paths=[path or Address("", "")])
        now = self._clock()
        identity = transaction_id(self._server_id, now=now, random=os.urandom(RANDOM_BYTES))
        self.keep(ReceivedMessage.of(transaction, b"", facts, transaction_id=identity, now=now), refusal)

    async def _store(self, queue: str, message: ReceivedMessage, refusal: Refusal, size_bytes: int) -> None:
        reply = refusal.reply
        why = {"code": reply.code, "status": reply.status or "", "reason": refusal.reason, "stage": refusal.stage}
        # For content in the message store, only the headers are saved.
        encoded = encode_inbox(message.properties | {"refused": why}, message.recipients, message.content)
        try:
            await publish_all(
                self._broker,
                (
                    (queue, Parcel(body=body, type=INBOX_TYPE, correlation_id=recipient.message_id))
                    for recipient, body in encoded
                ),
            )
        except BrokerError:
            LOST.inc(len(message.recipients))
        else:
            KEPT.inc(len(message.recipients))
        finally:
            self._under_way_bytes -= size_bytes
