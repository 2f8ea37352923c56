"""Find RabbitMQ policies and delivery limits that can delete queued mail."""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Iterator, Sequence

from mtaq.admin.diagnostics.finding import ERROR, OK, WARNING, Finding
from mtaq.broker.address import RabbitMQAddress
from mtaq.broker.rabbitmq.management import ManagementApi, ManagementError, QueueInfo, effective_delivery_limit
from mtaq.broker.rabbitmq.topology import DELIVERY_LIMIT
from mtaq.config import Settings
from mtaq.model.errors import describe_error

_MAX_LISTED_QUEUES = 5


async def check_policies(settings: Settings, address: RabbitMQAddress, names: Sequence[str]) -> list[Finding]:
    """Check the policies on the named queues, including their urgent and delay queues."""

    def report_skipped_check(reason: str) -> list[Finding]:
        fix = f"rabbitmqctl list_policies -p {shlex.quote(address.vhost)}   # also list_operator_policies"
        return [
            Finding(WARNING, f"policies were not checked for TTLs, length limits or delivery limits: {reason}", fix)
        ]

    api = ManagementApi.locate(address, settings.queues.rabbitmq_management, verify=settings.queues.rabbitmq_verify)
    if api is None:
        return report_skipped_check("rabbitmq-management is not set")
    try:
        queues = await api.list_queues(names)
    except OSError as error:
        if isinstance(error, ManagementError) and error.status in (401, 403):
            return report_skipped_check(
                f"the management API at {api} denied access; the user needs the `management` tag"
            )
        return report_skipped_check(f"the management API at {api} is unavailable ({describe_error(error)})")
    return list(find_unsafe_policies(queues, address.vhost)) or [
        Finding(OK, "no policy deletes messages from mtaq's queues")
    ]


def find_unsafe_policies(queues: Sequence[QueueInfo], vhost: str) -> Iterator[Finding]:
    """Yield one finding per policy and risk, listing the affected queues."""
    affected_queues: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    for queue in queues:
        for risk in _find_policy_risks(queue):
            policies, fix = _describe_policies(queue, vhost)
            affected_queues[f"{policies} {risk}", fix].append(queue["name"])
        limit = effective_delivery_limit(queue)
        if limit is not None and limit < DELIVERY_LIMIT:
            if (queue.get("effective_policy_definition") or {}).get("delivery-limit") == limit:
                source, fix = _describe_policies(queue, vhost)
            else:
                has_argument = "x-delivery-limit" in (queue.get("arguments") or {})
                source = "the x-delivery-limit argument" if has_argument else "RabbitMQ 4's default delivery limit"
                fix = f"drain the queue, then recreate it with x-delivery-limit={DELIVERY_LIMIT}"
            affected_queues[f"{source} removes messages after {limit} redeliveries", fix].append(queue["name"])
    for (problem, fix), names in affected_queues.items():
        suffix = f" and {len(names) - _MAX_LISTED_QUEUES} more" if len(names) > _MAX_LISTED_QUEUES else ""
        yield Finding(ERROR, f"{problem}: {', '.join(sorted(names)[:_MAX_LISTED_QUEUES])}{suffix}", fix)


def _describe_policies(queue: QueueInfo, vhost: str) -> tuple[str, str]:
    """Return the names of the policies on *queue*, and the commands that remove them."""
    policies = {kind: queue[kind] for kind in ("policy", "operator_policy") if queue.get(kind)}
    names = [f"the {kind.replace('_', ' ')} {name}" for kind, name in policies.items()]
    commands = [shlex.join(["rabbitmqctl", f"clear_{kind}", "-p", vhost, name]) for kind, name in policies.items()]
    return " or ".join(names), f"{' or '.join(commands)}   # or exclude these queues from its pattern"


def _find_policy_risks(queue: QueueInfo) -> Iterator[str]:
    policy, arguments = queue.get("effective_policy_definition") or {}, queue.get("arguments") or {}

    def get_policy_limit(name: str) -> int | None:
        """Return the policy's value for the limit *name*, or ``None`` if it is unset or has no effect.

        RabbitMQ applies the lower of the policy's value and the queue argument.
        """
        value, argument = policy.get(name), arguments.get(f"x-{name}")
        return None if value is None or (argument is not None and argument <= value) else int(value)

    if (ttl_ms := get_policy_limit("message-ttl")) is not None:
        yield f"expires messages after {ttl_ms / 1000:g} s"
    if (idle_ms := get_policy_limit("expires")) is not None:
        yield f"deletes queues and their messages after {idle_ms / 1000:g} s without use"
    if queue.get("type") == "quorum":  # the policy overrides the argument, and reject-publish-dlx is unsupported
        configured_overflow = policy.get("overflow") or arguments.get("x-overflow")
        effective_overflow = "reject-publish" if configured_overflow == "reject-publish" else "drop-head"
        if "overflow" in policy and effective_overflow == "drop-head" and "x-dead-letter-strategy" in arguments:
            yield f"sets overflow to {configured_overflow}, which disables at-least-once dead-lettering"
    else:
        effective_overflow = arguments.get("x-overflow") or policy.get("overflow", "drop-head")
    for name, unit in (("max-length", "messages"), ("max-length-bytes", "bytes")):
        if (limit := get_policy_limit(name)) is not None:
            if effective_overflow == "drop-head":
                yield f"drops the oldest messages when a queue exceeds {limit} {unit}"
            elif effective_overflow == "reject-publish-dlx":
                yield f"dead-letters new messages when a queue exceeds {limit} {unit}"
