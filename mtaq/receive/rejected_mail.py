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
from mtaq.model.queue_message import INBOX_TYPE, QueueMessage
from mtaq.protocols.smtp.server_events import MailTransaction
from mtaq.receive.message import MessageRejected, ReceivedMessage, SessionContext, encode_inbox
from mtaq.receive.publish import publish_all
from mtaq.telemetry.metrics import counter

#: Limit on rejected mail being published, including overhead.
MAX_IN_FLIGHT_BYTES = 32 * 1024 * 1024

#: Approximate size of a message's JSON without its content.
JSON_OVERHEAD_BYTES = 4096

MESSAGES_SAVED = counter("mtaq_evidence_kept", "Rejected messages saved to rabbitmq-refused, counted per recipient.")
MESSAGES_LOST = counter("mtaq_evidence_lost", "Rejected messages that could not be saved to rabbitmq-refused.")


class RejectedMailSaver:
    """Publishes rejected messages, if a queue is configured."""

    def __init__(
        self,
        queue: str | None,
        *,
        broker: Broker,
        track_task: Callable[[asyncio.Task[None]], None],
        server_id: str,
        clock: Callable[[], datetime],
    ) -> None:
        """Create a saver that publishes rejected mail to the given queue.

        Args:
            track_task: Keeps a reference to each background task.
            server_id: Prefix of message IDs.
            clock: Timezone-aware wall clock.
        """
        self._server_id = server_id
        self._clock = clock
        self._queue = queue
        self._broker = broker
        self._track_task = track_task
        self._in_flight_bytes = 0

    def save(self, message: ReceivedMessage, rejection: MessageRejected) -> None:
        """Save a permanently rejected message in the background."""
        if self._queue is None or rejection.reply.is_transient:
            return
        size_bytes = (len(message.content) + JSON_OVERHEAD_BYTES) * len(message.recipients)
        if self._in_flight_bytes and self._in_flight_bytes + size_bytes > MAX_IN_FLIGHT_BYTES:
            MESSAGES_LOST.inc(len(message.recipients))
            return
        self._in_flight_bytes += size_bytes
        self._track_task(
            asyncio.get_running_loop().create_task(self._publish(self._queue, message, rejection, size_bytes))
        )

    def save_envelope(
        self, rejection: MessageRejected, context: SessionContext, sender: Address | None, recipient: Address | None
    ) -> None:
        """Save an envelope rejected at MAIL or, if *recipient* is given, at RCPT."""
        if self._queue is None or rejection.reply.is_transient:
            return
        transaction = MailTransaction(reverse_path=sender, forward_paths=[recipient or Address("", "")])
        now = self._clock()
        message_id = transaction_id(self._server_id, now=now, random_bytes=os.urandom(RANDOM_BYTES))
        self.save(
            ReceivedMessage.from_transaction(transaction, b"", context, transaction_id=message_id, now=now), rejection
        )

    async def _publish(self, queue: str, message: ReceivedMessage, rejection: MessageRejected, size_bytes: int) -> None:
        reply = rejection.reply
        details = {
            "code": reply.code,
            "status": reply.status or "",
            "reason": rejection.reason,
            "stage": rejection.stage,
        }
        # For content in the message store, only the headers are saved.
        encoded_copies = encode_inbox(message.properties | {"refused": details}, message.recipients, message.content)
        try:
            await publish_all(
                self._broker,
                (
                    (queue, QueueMessage(body=body, type=INBOX_TYPE, correlation_id=recipient.message_id))
                    for recipient, body in encoded_copies
                ),
            )
        except BrokerError:
            MESSAGES_LOST.inc(len(message.recipients))
        else:
            MESSAGES_SAVED.inc(len(message.recipients))
        finally:
            self._in_flight_bytes -= size_bytes
