"""Read queue policies from RabbitMQ's HTTP management API. AMQP does not expose them."""

from __future__ import annotations

import re
import ssl
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote, urlencode, urlsplit

import orjson

from mtaq.broker.address import RabbitMQAddress
from mtaq.net.http import basic_auth_header, request

#: RabbitMQ 4 applies this to a quorum queue when neither an argument nor a policy sets a delivery limit.
DEFAULT_DELIVERY_LIMIT = 20

#: AMQP port -> management port.
_DEFAULT_PORTS = {5672: 15672, 5671: 15671}
_TIMEOUT_S = 10.0
_MAX_RESPONSE_BYTES = 16 << 20
_PAGE_SIZE, _MAX_PAGES = 500, 20

QueueInfo = Mapping[str, Any]
"""One item of ``GET /api/queues``."""


class ManagementError(OSError):
    """The management API returned an HTTP error."""

    def __init__(self, status: int) -> None:
        super().__init__(f"HTTP status {status}")
        self.status = status


@dataclass(frozen=True, slots=True)
class ManagementApi:
    """A management API client. It logs in with the AMQP credentials, unless the URL contains others."""

    url: str = field(repr=False)
    address: RabbitMQAddress
    verify: bool

    @classmethod
    def locate(cls, address: RabbitMQAddress, url: str | None, *, verify: bool) -> ManagementApi | None:
        """Return a client for *url*, or else for the broker's default management port.

        Without *url*, return ``None`` if the broker's AMQP port is non-standard.
        """
        host, port = address.nodes[0]
        if url is None and port in _DEFAULT_PORTS:
            host = f"[{host}]" if ":" in host else host
            url = f"{'https' if address.tls else 'http'}://{host}:{_DEFAULT_PORTS[port]}"
        return None if url is None else cls(url, address, verify)

    def __str__(self) -> str:
        """Return the URL without credentials."""
        parts = urlsplit(self.url)
        return parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl()

    async def list_queues(self, names: Sequence[str] | None, *, totals_only: bool = False) -> list[QueueInfo]:
        """Describe the named queues, and their urgent, delay and host queues; ``None`` describes all queues.

        *totals_only* gets the message counts from the queues themselves, since the statistics may be stale or disabled.

        Raises:
            OSError: The request failed, or the response is not a list of queues.
        """
        address = self.address
        pattern = ".*" if names is None else build_name_pattern(names)
        headers = {} if "@" in self.url else {"Authorization": basic_auth_header(address.user, address.password)}
        cafile = dict(address.parameters).get("cafile")
        verify: bool | ssl.SSLContext = self.verify
        if verify and cafile and self.url.startswith("https:"):
            verify = ssl.create_default_context(cafile=cafile)
        parameters = {"page_size": _PAGE_SIZE, "name": pattern, "use_regex": "true"}
        if totals_only:
            parameters |= {"disable_stats": "true", "enable_queue_totals": "true"}
        queues: list[QueueInfo] = []
        try:
            for page in range(1, _MAX_PAGES + 1):
                query = urlencode({"page": page, **parameters})
                url = f"{self.url}/api/queues/{quote(address.vhost, safe='')}?{query}"
                response = await request(
                    "GET",
                    url,
                    headers=headers,
                    timeout_s=_TIMEOUT_S,
                    max_response_bytes=_MAX_RESPONSE_BYTES,
                    verify=verify,
                )
                if response.status != 200:
                    raise ManagementError(response.status)
                body = orjson.loads(response.body)
                queues += body["items"]
                if page >= body["page_count"]:
                    break
        except (ValueError, LookupError, TypeError) as error:
            raise OSError("unexpected response") from error
        return queues


def build_name_pattern(names: Sequence[str]) -> str:
    """Return a regular expression for the named queues and their urgent, delay and host queues."""
    return rf"^({'|'.join(map(re.escape, names))})(\.urgent|\.(delay|host)\..*)?$"


def effective_delivery_limit(queue: QueueInfo) -> int | None:
    """Return how often a message can be requeued before RabbitMQ removes it; ``None`` for no limit."""
    if queue.get("type") != "quorum":
        return None
    policy, arguments = queue.get("effective_policy_definition") or {}, queue.get("arguments") or {}
    limits = [
        int(value) for value in (policy.get("delivery-limit"), arguments.get("x-delivery-limit")) if value is not None
    ]
    if not limits:
        return DEFAULT_DELIVERY_LIMIT
    return min((limit for limit in limits if limit >= 0), default=None)
