"""Broker and queue options."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from mtaq.config.addresses import mask_urls, parse_broker_addresses
from mtaq.config.message_checks import parse_service_urls
from mtaq.config.option import option
from mtaq.config.values import choice, integer, optional, parse_boolean, parse_byte_count, queue_name

QueueType = Literal["quorum", "classic"]
Encoding = Literal["gzip"]

_parse_encoding_name: Callable[[str], Encoding] = choice("gzip")

#: A generous allowance for the JSON properties other than the content.
JSON_OVERHEAD_BYTES = 16 * 1024


def max_content_bytes(broker_max_bytes: int) -> int:
    """Return the size of the largest content that fits a queue message once it is encoded as base64."""
    return max(0, (broker_max_bytes - JSON_OVERHEAD_BYTES) * 3 // 4)


# Formatting is off to keep each option compact. option() returns a dataclass field.
# fmt: off
# ruff: noqa: RUF009

@dataclass(frozen=True, kw_only=True)
class QueueOptions:
    """The broker and its queues."""

    rabbitmq_address: tuple[str, ...] = option(
        parse_broker_addresses, "amqp://guest:guest@localhost/", unit="URLs, `,`", secret=mask_urls,
        example="amqps://mtaq:secret@rabbit1.example.com/mail,amqps://mtaq:secret@rabbit2.example.com/mail",
        doc="Broker URL: `amqp://` or `amqps://user:password@host:port/vhost`. For a cluster, list the nodes; "
            "they are tried in order. `?cafile=`, `&certfile=` and `&keyfile=` set PEM files for `amqps://`. "
            "`embedded:///path/to/directory` selects the built-in durable single-host queue, for evaluation and "
            "small installations.")
    rabbitmq_verify: bool = option(
        parse_boolean, "true", doc="Verify the broker's TLS certificate on `amqps://` connections.")
    rabbitmq_management: str | None = option(
        optional(parse_service_urls), "", unit="URLs, `,`", secret=mask_urls, default_doc=(
            "each `rabbitmq-address` host, port 15672 (15671 with TLS)"
        ),
        example="https://rabbit1.example.com:15671",
        doc="`http(s)://host:port` of RabbitMQ's management API, used to check policies and delivery limits. "
            "For a cluster, list the nodes. Uses the credentials of `rabbitmq-address` unless the URL has its own.")
    rabbitmq_outbox: str = option(
        queue_name, "outbox", aliases=("rabbitmq-queue",), doc="Queue of messages to deliver.")
    rabbitmq_inbox: str | None = option(
        optional(queue_name), "inbox",
        doc="Queue for received mail. Set it to the outbox's name to relay directly. An empty value discards "
            "received mail, except mail for `rabbitmq-local` or `rabbitmq-reports`, and logs a warning at startup.")
    rabbitmq_local: str | None = option(
        optional(queue_name), "", default_doc="the inbox", example="local",
        doc="Queue for mail to local addresses (`mtaq local`).")
    rabbitmq_reports: str | None = option(
        optional(queue_name), "", default_doc="the same queue as other local mail", example="reports",
        rfc="RFC 3464, RFC 5965, RFC 8098, RFC 8460, RFC 9990",
        doc="Queue for parsed reports sent to local addresses: bounces, read receipts, complaints, and DMARC and "
            "TLS aggregate reports.")
    rabbitmq_refused: str | None = option(
        optional(queue_name), "", default_doc="none (rejected mail is discarded)", example="refused",
        doc="Queue that keeps permanently rejected messages for inspection.")
    rabbitmq_results: str | None = option(
        optional(queue_name), "", example="results", doc="Queue for all final delivery results.")
    rabbitmq_success: str | None = option(
        optional(queue_name), "", example="success", doc="Queue for the results of delivered messages.")
    rabbitmq_failure: str | None = option(
        optional(queue_name), "", example="failure", doc="Queue for the results of failed messages.")
    rabbitmq_retry: str | None = option(
        optional(queue_name), "", example="retry",
        doc="Queue for the result of each deferred attempt; the message itself returns to the outbox.")
    rabbitmq_feedback: str | None = option(
        optional(queue_name), "", default_doc="the result queues", example="feedback",
        doc="Queue for the results of verified late bounces, complaints and unsubscribes. If it is set, feedback "
            "stays out of the other result queues and of `rabbitmq-local`.")
    results_limit: int | None = option(
        optional(integer(1, 1_000_000_000)), "", default_doc="no limit", example="100000", reload=True,
        doc="Keep only this many entries, the newest, in each result or feedback queue that has no consumer. Older "
            "results are deleted, as are older undeliverable bounces in `rabbitmq-dead`, but never other mail. A "
            "new or lower limit applies to a queue only after the queue has been within it once.")
    rabbitmq_dsn: str | None = option(
        optional(queue_name), "", default_doc="the outbox, in the cases described", example="outbox",
        rfc="RFC 3464, RFC 5321 §6.1",
        doc="Queue for generated bounces and other DSNs. Set it to the outbox's name to send them, or to an empty "
            "value to disable them. By default they are sent unless `rabbitmq-failure` or `rabbitmq-results` is "
            "set, but never for mail from untrusted clients, whose envelope sender may be forged.")
    rabbitmq_tls_reports: str | None = option(
        optional(queue_name), "", default_doc="disabled", example="outbox", rfc="RFC 8460",
        doc="Queue for daily TLS reports (TLS-RPT) to domains that request them. Set it to the outbox's name to "
            "send them.")
    rabbitmq_dead: str = option(
        queue_name, "dead",
        doc="Dead-letter queue for invalid outbox messages. The reason is added as a header.")
    rabbitmq_exchange: str | None = option(
        optional(queue_name), "", default_doc="the default exchange", example="mtaq",
        doc="Publish through this exchange, with the queue's name as routing key.")
    rabbitmq_declare: bool = option(
        parse_boolean, "true",
        doc="Declare and verify the queues and exchange at startup. A mismatch is a fatal error.")
    rabbitmq_type: QueueType = option(
        choice("quorum", "classic"), "quorum",
        doc="Type of queue to declare. Delay queues are always quorum queues.")
    rabbitmq_durable: bool = option(
        parse_boolean, "true", doc=(
            "Declare queues that survive a broker restart. Quorum queues are always durable, as are all queues on "
            "RabbitMQ versions that disallow transient ones."
        ))
    rabbitmq_persistent: bool = option(
        parse_boolean, "true", doc="Publish persistent messages, which survive a broker restart.")
    rabbitmq_maxpriority: int | None = option(
        optional(integer(1, 255)), "", example="4",
        doc="Number of priority levels in classic queues (`x-max-priority`); ignored for quorum queues. Urgent "
            "mail (priority 5 or higher) overtakes other mail in the outbox regardless of this setting.")
    rabbitmq_encoding: Encoding | None = option(
        optional(_parse_encoding_name), "", example="gzip",
        doc="Compress published messages. Consumed messages are decompressed according to their `content-encoding`.")
    rabbitmq_qos: int = option(
        integer(1, 2000), "1000",
        doc="Maximum number of unacknowledged messages (prefetch count). The upper limit is 2000, which is what quorum "
            "queues apply when the prefetch is unlimited. In a cluster, the same count applies separately "
            "to this host's own queue.")
    rabbitmq_throttle: int = option(
        integer(1, 65535), "100", doc="Maximum unconfirmed publishes per channel.")
    rabbitmq_maxsize: int = option(
        parse_byte_count, "16MB", unit="bytes",
        doc="The broker's maximum message size: 16MB by default on RabbitMQ 4, 128MB on 3.x. The advertised SMTP "
            "SIZE is reduced so that the encoded message fits.")
    rabbitmq_heartbeat: int = option(
        integer(1, 3600), "30", unit="seconds", doc=(
            "AMQP heartbeat interval. The connection is considered lost after two missed heartbeats."
        ))
    rabbitmq_lazy: str = option(
        str, "", doc="Accepted for MailerQ compatibility.",
        obsolete="Quorum queues, and classic queues since RabbitMQ 3.12, always keep messages on disk.")
    rabbitmq_consumers: str = option(
        str, "", doc="Accepted for MailerQ compatibility.",
        obsolete="Each process has one consumer connection; `smtp-threads` sets the number of processes.")
    rabbitmq_publishers: str = option(
        str, "", doc="Accepted for MailerQ compatibility.",
        obsolete="Each process has one publisher connection; `smtp-threads` sets the number of processes.")
