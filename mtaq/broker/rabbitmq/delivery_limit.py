"""Keep scans from pushing messages over a quorum queue's delivery limit.

AMQP cannot browse a queue: a scan consumes messages and requeues them, and RabbitMQ counts that as a failed delivery.
Above the delivery limit it drops or dead-letters the message. Our queues are declared with a very high limit, but a
policy can lower it, and other queues default to 20.

A scan therefore republishes a message whose delivery count is getting high (the code calls this *renewing*): it
publishes a copy, whose count starts at zero, and acknowledges the original after the confirm. The copy goes to the back
of the queue, so this is avoided when the management API shows that the count is well below the limit.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import re
import time
from dataclasses import replace

from mtaq.broker.address import RabbitMQAddress
from mtaq.broker.options import BrokerOptions
from mtaq.broker.rabbitmq.frames import ContentProperties
from mtaq.broker.rabbitmq.link import AmqpLink
from mtaq.broker.rabbitmq.management import ManagementApi, effective_delivery_limit
from mtaq.broker.rabbitmq.publish import Publisher
from mtaq.broker.rabbitmq.topology import Topology
from mtaq.model.amqp_headers import REDELIVERED_HEADER, RENEWED_BY_HEADER, SCAN
from mtaq.model.errors import BrokerError, BrokerUnavailable
from mtaq.model.queue_message import ScannedMessage, copy_for_republish

_LOG = logging.getLogger(__name__)

#: Used when the limit is unknown. It is safe for any limit of at least this value.
DEFAULT_RENEWAL_COUNT = 5
_LOOKUP_TIMEOUT_S = 2.0
_LOOKUP_RETRY_S = 60.0
_PUBLISH_TIMEOUT_S = 30.0
#: How long previews of a queue are suspended after a renewal fails, so that polling does not use up the limit.
_SUSPEND_DURATION_S = 3600.0
#: The delay ladder, and the queues in which mail waits after a script has failed on it.
_is_delay_queue = re.compile(r".*\.(delay\.\d+|retry\.(5|30|300)s)").fullmatch


def delivery_count(properties: ContentProperties) -> int:
    """Return how often a message has been requeued.

    This is 0 for classic queues, which have neither a delivery count nor a delivery limit.
    """
    count = properties.headers.get("x-delivery-count")
    return count if isinstance(count, int) else 0


class DeliveryLimitGuard:
    """Decides when scanned messages must be republished to reset their delivery count, and republishes them."""

    def __init__(self, link: AmqpLink, topology: Topology, address: RabbitMQAddress, options: BrokerOptions) -> None:
        self._api = ManagementApi.locate(address, options.management_url, verify=options.verify)
        # Only the default exchange is certain to route a copy to the same queue and to no other.
        self._publisher = Publisher(link, topology, replace(options, exchange=""), unit_s=1.0)
        self._next_lookup_at = 0.0
        self._suspended_until: dict[str, float] = {}

    async def renewal_count(self, queue: str) -> float:
        """Return the delivery count at which messages in *queue* must be republished to reset that count.

        Raises:
            BrokerUnavailable: The queue cannot be scanned safely.
        """
        if _is_delay_queue(queue):  # a copy would wait all over again; at the limit, a message only moves on early
            return math.inf
        if self._api is None or time.monotonic() < self._next_lookup_at:
            return DEFAULT_RENEWAL_COUNT
        with contextlib.suppress(OSError):
            async with asyncio.timeout(_LOOKUP_TIMEOUT_S):
                queues = await self._api.list_queues([queue])
            for queue_info in queues:
                # A new queue has no policy definition yet.
                if queue_info.get("name") == queue and "effective_policy_definition" in queue_info:
                    limit = effective_delivery_limit(queue_info)
                    if limit == 0:
                        raise BrokerUnavailable(f"{queue} has a delivery limit of 0, so reading it would delete mail")
                    return math.inf if limit is None else max(limit // 2, 1)
            return DEFAULT_RENEWAL_COUNT
        self._next_lookup_at = time.monotonic() + _LOOKUP_RETRY_S
        return DEFAULT_RENEWAL_COUNT

    async def renew(self, message: ScannedMessage, scan_id: str) -> bool:
        """Publish a copy of *message* to its queue, and return whether it was confirmed.

        A failure does not abort the scan: exporting or purging must still work on a broker that is full.
        """
        headers = SCAN.keep_headers(message.headers) | REDELIVERED_HEADER.write() | RENEWED_BY_HEADER.write(scan_id)
        copy = copy_for_republish(message, headers)
        try:
            await self._publisher.publish(message.queue, copy, timeout_s=_PUBLISH_TIMEOUT_S)
        except BrokerError as error:
            if not self._is_suspended(message.queue):
                _LOG.warning("cannot reset the delivery count of messages in %s: %s", message.queue, error)
                self._suspended_until[message.queue] = time.monotonic() + _SUSPEND_DURATION_S
            return False
        return True

    def check_preview_allowed(self, queue: str) -> None:
        """Raise ``BrokerUnavailable`` if republishing a message in *queue* failed recently.

        Its delivery count was not reset, so further previews could push it over the delivery limit.
        """
        if self._is_suspended(queue):
            raise BrokerUnavailable(
                f"previews of {queue} are suspended for up to an hour: its messages could not be republished, "
                "and reading them again could exceed the queue's delivery limit"
            )

    def _is_suspended(self, queue: str) -> bool:
        return time.monotonic() < self._suspended_until.get(queue, 0.0)
