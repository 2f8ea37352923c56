"""The message that ``handle`` receives, and what its return means."""

from __future__ import annotations

import inspect
import logging
import os
from collections.abc import Awaitable, Iterable
from datetime import timedelta
from email.message import EmailMessage
from typing import Any

from mtaq.client.encoding import encode_new_message, to_seconds
from mtaq.client.forwarding import Publication
from mtaq.client.mail import build_outbox_messages
from mtaq.client.message import FailureHandler, Message, _CompletedAwaitable
from mtaq.client.notices import number_notices
from mtaq.model.identity import RANDOM_BYTES
from mtaq.model.known_properties import KNOWN_PROPERTIES
from mtaq.model.queue_message import RESULT_TYPE, QueueDelivery
from mtaq.model.times import utc_now

#: What returning does on a queue other than the inbox.
REMOVAL_NOTICE = "deletes the message without delivering it (add --deliver if the script filters mail)"
UNUSED_EDIT_REASON = (
    "The script edited this message and then did nothing with it, so it was held instead of deleted. "
    "To deliver such mail, run the script with --deliver; to delete it, call message.discard()"
)

#: Assigning one of these prepares the mail for delivery, whereas a custom property may be the script's own note.
_DELIVERY_PROPERTIES = (KNOWN_PROPERTIES | {"route"}) - {"extracted", "seen"}

_log = logging.getLogger("mtaq.client")


class ScriptMessage(Message):
    """The ``Message`` that ``handle`` receives under ``mtaq script``. Nothing is published before ``handle`` returns.

    Returning acknowledges the message and, on the inbox or with ``--deliver``, delivers it. An exception retries it.
    ``with``, ``Message.ack`` and ``Message.requeue`` therefore raise ``RuntimeError``.

    Args:
        is_delivered: Whether returning delivers the message. Otherwise it is only acknowledged.
        delivers_mail: Whether returning also delivers it if it is not a result.
    """

    is_strict = True
    _in_with_block = True

    def __init__(
        self,
        consumed: QueueDelivery,
        properties: dict[str, Any],
        failed: FailureHandler,
        *,
        is_delivered: bool,
        delivers_mail: bool = False,
    ) -> None:
        super().__init__(consumed, properties, failed)
        self._is_delivered = is_delivered or (delivers_mail and consumed.type != RESULT_TYPE)
        self._new_mail: list[Publication] = []

    def forward(
        self, queue: str | None = None, *, delay: float | timedelta = 0.0, priority: int | None = None
    ) -> Awaitable[None]:
        """Publish a snapshot to *queue*, by default the outbox. Returning then no longer delivers the message.

        A missing queue is created. *delay* and *priority* are as for ``Message.forward``.
        """
        return super().forward(self.outbox if queue is None else queue, delay=delay, priority=priority)

    def send(
        self,
        mail: EmailMessage | bytes | str,
        recipients: Iterable[str] | None = None,
        *,
        envelope: str | None = None,
        delay: float | timedelta = 0.0,
        **properties: Any,
    ) -> Awaitable[None]:
        """Send additional *mail*, such as an auto-reply, if ``handle`` returns. ``await`` is optional.

        *recipients*, *envelope*, *delay* and *properties* are as for ``Queues.send``.

        Raises:
            ValueError: There are no recipients, or an address is invalid.
        """
        self._check_unsettled("send")
        properties = {name.replace("_", "-"): value for name, value in properties.items()}
        random_bytes = os.urandom(RANDOM_BYTES)
        messages = build_outbox_messages(
            mail, recipients, envelope, properties, now=utc_now(), random_bytes=random_bytes
        )
        number_notices(self, messages)
        self._new_mail += [
            Publication(self.outbox, encode_new_message(each, each["message-id"]), to_seconds(delay))
            for each in messages
        ]
        return _CompletedAwaitable()

    def ack(self) -> None:
        """Raise, because the runner acknowledges the message."""
        raise RuntimeError("handle() cannot call ack(): return to finish with the message, or call discard() first")

    def requeue(self) -> None:
        """Raise, because the message would come back at once."""
        raise RuntimeError("handle() cannot call requeue(): raise an exception to retry the message later")

    def enter_block(self) -> None:
        """Raise, because ``handle`` itself takes the place of the block."""
        raise RuntimeError("handle() needs no `with message:` block; remove it")

    def __enter__(self) -> None:
        self.enter_block()

    def __exit__(self, *_: object) -> None:
        pass


def finish_message(message: ScriptMessage, returned: object) -> list[Publication]:
    """Return the messages to publish, now that ``handle`` has *returned*.

    Raises:
        TypeError: The value may be meant as a decision, or a property cannot be serialized.
    """
    if returned is not None and returned is not message and not isinstance(returned, _CompletedAwaitable):
        if inspect.iscoroutine(returned):
            returned.close()
            raise TypeError("handle() returned a coroutine; define it with `async def`, and `await` the call")
        raise TypeError(
            f"handle() returned a value of type {type(returned).__name__}, but must return None; "
            "to stop a message, call message.reject(), message.hold() or message.discard()"
        )
    if not message._pending_forwards and message.decision is None and not message._unread_reason:
        if message._is_delivered:
            message.forward()
        elif _is_edit_wasted(message):
            message.is_strict = False  # the script did not ask for this copy, so it must not fail on it
            message.hold(UNUSED_EDIT_REASON)
            _log.warning("%r was edited but not used, so it is held; see `mtaq release --list`", message)
    message.encode_decisions()
    message._is_settled = True  # a task or thread that the script left behind can add nothing
    return message._pending_forwards + ([] if is_unreadable(message) else message._new_mail)


def is_unreadable(message: ScriptMessage) -> bool:
    """Return whether a finished message is dead-lettered because a parser limit hid part of it from the script."""
    return bool(message._unread_reason) and not message._is_only_rejected()


def _is_edit_wasted(message: ScriptMessage) -> bool:
    """Return whether the script acts like a filter, which expects the mail to be delivered."""
    is_mail = message.consumed.type != RESULT_TYPE and "results" not in message._json
    return is_mail and not message.bcc_addresses and not _DELIVERY_PROPERTIES.isdisjoint(message._unused_edits)
