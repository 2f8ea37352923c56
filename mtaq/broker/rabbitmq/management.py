"""Read queue policies from RabbitMQ's HTTP management API. AMQP does not expose them."""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote, urlencode, urlsplit

import orjson

from mtaq.broker.address import RabbitMQAddress
from mtaq.config.message_checks import split_service_urls
from mtaq.net.http import basic_auth_header, request
from mtaq.runtime.tasks import cancel_and_wait

#: RabbitMQ 4 applies this to a quorum queue when neither an argument nor a policy sets a delivery limit.
DEFAULT_DELIVERY_LIMIT = 20

#: AMQP port -> management port.
_DEFAULT_PORTS = {5672: 15672, 5671: 15671}
_TIMEOUT_S = 10.0
#: Callers wait only a second or two, so the next node is asked while a silent one may still answer.
_NEXT_NODE_AFTER_S = 0.3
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

    urls: tuple[str, ...] = field(repr=False)
    address: RabbitMQAddress
    verify: bool

    @classmethod
    def locate(cls, address: RabbitMQAddress, urls: str | None, *, verify: bool) -> ManagementApi | None:
        """Return a client for the comma-separated *urls*, or else for the default management port of each node.

        Without *urls*, return ``None`` if the broker's AMQP ports are non-standard.
        """
        if urls is not None:
            return cls(tuple(split_service_urls(urls)), address, verify)
        default_urls = tuple(
            f"{'https' if address.tls else 'http'}://{f'[{host}]' if ':' in host else host}:{_DEFAULT_PORTS[port]}"
            for host, port in address.nodes
            if port in _DEFAULT_PORTS
        )
        return cls(default_urls, address, verify) if default_urls else None

    def __str__(self) -> str:
        """Return the URLs without credentials."""
        return ",".join(
            parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl() for parts in map(urlsplit, self.urls)
        )

    async def list_other_nonempty_queues(self, names: Sequence[str]) -> list[str]:
        """Return the names of the shared queues with messages that ``list_queues(names)`` leaves out."""
        is_named = re.compile(build_name_pattern(names)).fullmatch
        return sorted(
            queue["name"]
            for queue in await self.list_queues(None, totals_only=True)
            if queue.get("messages") and not queue.get("exclusive") and not is_named(queue["name"])
        )

    async def list_queues(self, names: Sequence[str] | None, *, totals_only: bool = False) -> list[QueueInfo]:
        """Describe the named queues, and their urgent, delay and host queues; ``None`` describes all queues.

        *totals_only* gets the message counts from the queues themselves, since the statistics may be stale or disabled.

        Raises:
            OSError: The request failed on every node, or the response is not a list of queues.
        """
        unasked_urls, errors = list(self.urls), list[OSError]()
        requests: set[asyncio.Task[list[QueueInfo]]] = set()
        try:
            while unasked_urls or requests:
                if unasked_urls:
                    requests.add(asyncio.create_task(self._ask_node(unasked_urls.pop(0), names, totals_only)))
                timeout_s = _NEXT_NODE_AFTER_S if unasked_urls else None
                done, _ = await asyncio.wait(requests, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
                for finished in done:
                    try:
                        return finished.result()
                    except OSError as error:
                        errors.append(error)
                requests -= done
        finally:
            await cancel_and_wait(*requests)
        # A node that answered says more than one that is down.
        raise next((error for error in errors if isinstance(error, ManagementError)), errors[0])

    async def _ask_node(self, base_url: str, names: Sequence[str] | None, totals_only: bool) -> list[QueueInfo]:
        address = self.address
        pattern = ".*" if names is None else build_name_pattern(names)
        headers = {} if "@" in base_url else {"Authorization": basic_auth_header(address.user, address.password)}
        cafile = dict(address.parameters).get("cafile")
        verify: bool | ssl.SSLContext = self.verify
        if verify and cafile and base_url.startswith("https:"):
            verify = ssl.create_default_context(cafile=cafile)
        parameters = {"page_size": _PAGE_SIZE, "name": pattern, "use_regex": "true"}
        if totals_only:
            parameters |= {"disable_stats": "true", "enable_queue_totals": "true"}
        queues: list[QueueInfo] = []
        try:
            for page in range(1, _MAX_PAGES + 1):
                query = urlencode({"page": page, **parameters})
                url = f"{base_url}/api/queues/{quote(address.vhost, safe='')}?{query}"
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
