"""Definitions of all log events, with their levels and fields.

``mtaq.telemetry.events`` writes them, and ``docs/reference/events.md`` is generated from this module.
"""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Literal, NamedTuple, TypedDict

DEBUG, INFO, WARNING, ERROR = range(4)

LEVELS: dict[str, int] = {"debug": DEBUG, "info": INFO, "warning": WARNING, "error": ERROR}
"""The values of ``log-level``, lowest first."""

LEVEL_NAMES: tuple[str, ...] = tuple(LEVELS)


class Fields(TypedDict, total=False):
    """The log fields besides event, time, level and node. ``None`` values are omitted."""

    arc: Annotated[str | None, "ARC result"]
    attempt: Annotated[int | None, "attempt number, starting at 1"]
    broker: Annotated[str | None, "broker URL, without the password"]
    changed: Annotated[str | None, "changed configuration keys that have taken effect"]
    check: Annotated[str | None, "name of the check"]
    concerns: Annotated[str | None, "scope of a failure: message, recipient, host, site, or here (a local problem)"]
    connections: Annotated[int | None, "connection limit"]
    copy_id: Annotated[str | None, "ID of this copy of the message; a script's copies share only `message_id`"]
    dkim: Annotated[str | None, "DKIM results, without duplicates"]
    dmarc: Annotated[str | None, "DMARC result"]
    domain: Annotated[str | None, "affected domain"]
    duration_ms: Annotated[float | None, "duration in milliseconds"]
    egress_source: Annotated[str | None, "source IP of the outbound connection"]
    engine: Annotated[str | None, "spam filter: spamassassin or rspamd"]
    enhanced_code: Annotated[str | None, "enhanced status code (RFC 3463)"]
    error: Annotated[str | None, "underlying error message"]
    file: Annotated[str | None, "path of the affected file or directory"]
    fix: Annotated[str | None, "the suggested next step"]
    form: Annotated[str | None, "`smtp-auth` backend, without secrets"]
    forward_path: Annotated[str | None, "envelope recipients, separated by spaces"]
    helo: Annotated[str | None, "the name that the client gave in EHLO or HELO"]
    hook: Annotated[str | None, "hook or pipeline step, without secrets"]
    iprev: Annotated[str | None, "reverse DNS (iprev) result"]
    local_ip: Annotated[str | None, "local IP address"]
    local_port: Annotated[int | None, "local port"]
    logger: Annotated[str | None, "name of the library's logger"]
    mechanism: Annotated[str | None, "SASL mechanism (RFC 4954)"]
    message_id: Annotated[str | None, "queue ID; the same in inbound events, attempts and results"]
    messages: Annotated[int | None, "number of messages"]
    mx_host: Annotated[str | None, "hostname of the remote server"]
    mismatch: Annotated[str | None, "configuration keys that refer to different databases or stores"]
    needs_restart: Annotated[str | None, "changed keys that require a restart"]
    network: Annotated[str | None, "blocked network, in CIDR notation"]
    next_attempt_at: Annotated[datetime | None, "time of the next attempt"]
    notice: Annotated[str | None, "DSN type: failure, delay or success"]
    original_id: Annotated[str | None, "transaction ID of the message that a report quotes"]
    outcome: Annotated[str | None, "delivered, deferred or failed"]
    parent_copy_id: Annotated[str | None, "ID of the copy that this one was made from, if it differs from `message_id`"]
    pattern: Annotated[str | None, "the rule that matched"]
    peer_ip: Annotated[str | None, "client IP address"]
    peer_node: Annotated[str | None, "the `server-id` of another mtaq process"]
    peer_port: Annotated[int | None, "the client's port"]
    pid: Annotated[int | None, "process id"]
    point: Annotated[str | None, "hook point: sender, recipient, message or pipeline"]
    proxy_ip: Annotated[str | None, "IP address of the proxy that sent the PROXY header"]
    queue: Annotated[str | None, "name of the queue"]
    reason: Annotated[str | None, "the cause, in more detail than the SMTP reply"]
    recipients: Annotated[int | None, "number of recipients"]
    refused: Annotated[int | None, "number of rejections"]
    remote_ip: Annotated[str | None, "IP address of the remote server"]
    repaired: Annotated[str | None, "repairs applied to the message (see `smtp-repair`)"]
    reply_code: Annotated[
        int | None, "SMTP reply code: mtaq's in session and message events, the remote server's in delivery events"
    ]
    reply_text: Annotated[str | None, "SMTP reply text"]
    report: Annotated[str | None, "report type: dsn, mdn, arf, dmarc or tlsrpt"]
    restart_s: Annotated[float | None, "seconds until the restart"]
    result: Annotated[str | None, "outcome of the attempt, as in `result` in the result JSON"]
    reverse_path: Annotated[str | None, "envelope sender; empty for the null sender"]
    role: Annotated[str | None, "process role: receive, deliver, console or run"]
    route: Annotated[str | None, "name of the route; `default` for the configured `smarthost`"]
    session_id: Annotated[str | None, "SMTP session ID"]
    session_messages: Annotated[int | None, "messages accepted in the session"]
    site: Annotated[str | None, "destination site (all domains with the same MX hosts)"]
    size_bytes: Annotated[int | None, "size of the content"]
    spam: Annotated[str | None, "spam filter result"]
    spf: Annotated[str | None, "SPF result"]
    state: Annotated[str | None, "stage at which the attempt ended, as in `state` in the result JSON"]
    status: Annotated[int | None, "exit status, or the negated signal number"]
    tags: Annotated[str | None, "message tags, separated by commas"]
    target: Annotated[str | None, "position and scheme of a URL in `alert-url`"]
    tls_version: Annotated[str | None, "TLS version; absent or empty for plaintext"]
    traceback: Annotated[str | None, "Python traceback"]
    user: Annotated[str | None, "authenticated user"]
    version: Annotated[str | None, "version of mtaq"]
    warnings: Annotated[str | None, "configuration warnings"]


class Event(NamedTuple):
    """A type of log event.

    Attributes:
        name: The value of the ``event`` field.
        level: ``DEBUG``, ``INFO``, ``WARNING`` or ``ERROR``.
        description: The text for the reference.
        fields: The space-separated names of its fields.
        share: The part of the message history (see ``history.SHARES``) that records the event regardless of
            ``log-level``; empty if it is not recorded.
    """

    name: str
    level: int
    description: str
    fields: str
    share: Literal["", "mail", "refused"] = ""


_SESSION_FIELDS = "session_id peer_ip peer_port proxy_ip local_ip local_port"
_MESSAGE_FIELDS = (
    "session_id peer_ip helo user reverse_path forward_path recipients tags size_bytes spf dkim dmarc arc iprev spam"
)
_REPLY_FIELDS = "reply_code enhanced_code reply_text"
_DELIVERY_FIELDS = (
    "message_id copy_id parent_copy_id attempt reverse_path forward_path tags site mx_host remote_ip egress_source "
    f"tls_version {_REPLY_FIELDS} state result concerns outcome size_bytes duration_ms"
)

SESSION_REFUSED = Event(
    "session.refused",
    INFO,
    "A client was rejected before its session began.",
    f"{_SESSION_FIELDS} reply_code enhanced_code reason",
    share="refused",
)
SESSION_CLOSED = Event(
    "session.closed",
    INFO,
    "An SMTP session ended.",
    f"{_SESSION_FIELDS} helo tls_version session_messages duration_ms reason",
)
PROXY_REFUSED = Event(
    "proxy.refused",
    INFO,
    "A proxy connection was closed because its PROXY header was missing or invalid.",
    "peer_ip peer_port reason",
)
MESSAGE_ACCEPTED = Event(
    "message.accepted",
    INFO,
    "A message was safely queued and accepted with 250.",
    f"{_MESSAGE_FIELDS} message_id queue repaired duration_ms",
    share="mail",
)
MESSAGE_REFUSED = Event(
    "message.refused",
    INFO,
    "A mail transaction was rejected.",
    f"{_MESSAGE_FIELDS} reply_code enhanced_code reason",
    share="refused",
)
_HOOK_FIELDS = "hook point message_id peer_ip reverse_path forward_path duration_ms"
HOOK_FAILED = Event(
    "hook.failed",
    WARNING,
    "A hook failed or gave an invalid response; the client got a temporary error.",
    f"{_HOOK_FIELDS} reason error traceback",
    share="mail",
)
MESSAGE_CHANGED = Event(
    "message.changed", INFO, "A hook or pipeline step changed a message.", _HOOK_FIELDS, share="mail"
)
MESSAGE_DROPPED = Event(
    "message.dropped",
    INFO,
    "A hook or pipeline step dropped a message; the client got 250.",
    f"{_MESSAGE_FIELDS} message_id hook point",
    share="mail",
)
_ENVELOPE_FIELDS = "message_id reverse_path forward_path"
MESSAGE_INJECTED = Event(
    "message.injected",
    INFO,
    "History only: a message was submitted by the API, the console, `mtaq inject` or `mtaq resend`.",
    f"{_ENVELOPE_FIELDS} copy_id parent_copy_id tags queue user",
    share="mail",
)
MESSAGE_CANCELLED = Event(
    "message.cancelled",
    INFO,
    "History only: an operator cancelled a message; `delivery.failed` follows.",
    f"{_ENVELOPE_FIELDS} copy_id user",
    share="mail",
)
MESSAGE_PURGED = Event(
    "message.purged",
    INFO,
    "History only: an operator deleted a message from a queue.",
    f"{_ENVELOPE_FIELDS} copy_id tags queue user",
    share="mail",
)
MESSAGE_CONSUMED = Event(
    "message.consumed",
    INFO,
    "History only: the console detected that a script consumed a message without forwarding it for delivery.",
    f"{_ENVELOPE_FIELDS} queue",
    share="mail",
)
_DECISION_FIELDS = f"{_ENVELOPE_FIELDS} copy_id parent_copy_id tags reason"
MESSAGE_DISCARDED = Event("message.discarded", INFO, "A script discarded a message.", _DECISION_FIELDS, share="mail")
MESSAGE_HELD = Event(
    "message.held", INFO, "A script held a message; it waits in the dead-letter queue.", _DECISION_FIELDS, share="mail"
)
MESSAGE_RELEASED = Event(
    "message.released",
    INFO,
    "History only: an operator released a held message or, if there is a reason, rejected it.",
    f"{_ENVELOPE_FIELDS} copy_id user reason",
    share="mail",
)
MESSAGE_MISSING = Event(
    "message.missing",
    INFO,
    "History only: the console detected that a message is no longer queued, but this host has no result for it.",
    _ENVELOPE_FIELDS,
    share="mail",
)
REPORT_RECOGNIZED = Event(
    "report.recognised",
    INFO,
    "A message to a local address was parsed as a report.",
    "session_id message_id peer_ip reverse_path forward_path report",
    share="mail",
)
REPORT_LINKED = Event(
    "report.linked",
    INFO,
    "A report or automatic reply refers to a sent message, but changes nothing. Without `copy_id`, it is unverified.",
    f"{_ENVELOPE_FIELDS} copy_id original_id reason",
    share="mail",
)
_FEEDBACK_FIELDS = f"{_ENVELOPE_FIELDS} copy_id attempt tags"
FEEDBACK_BOUNCE = Event(
    "feedback.bounce", INFO, "A verified bounce arrived after delivery.", f"{_FEEDBACK_FIELDS} {_REPLY_FIELDS}", "mail"
)
FEEDBACK_COMPLAINT = Event(
    "feedback.complaint", INFO, "A verified complaint arrived.", f"{_FEEDBACK_FIELDS} reply_text", "mail"
)
FEEDBACK_UNSUBSCRIBE = Event(
    "feedback.unsubscribe", INFO, "A recipient used an unsubscribe link.", f"{_FEEDBACK_FIELDS} reply_text", "mail"
)
FEEDBACK_SUPPRESSED = Event(
    "feedback.suppressed",
    INFO,
    "A recipient was suppressed after a bounce, complaint or unsubscribe.",
    f"{_ENVELOPE_FIELDS} copy_id reason",
    share="mail",
)
FEEDBACK_INVALID_LIST = Event(
    "feedback.invalid_list",
    INFO,
    "A message is sent without an unsubscribe link, because its `list` is not a string of 1 to 100 printable bytes.",
    "message_id copy_id",
)
FEEDBACK_UNAVAILABLE = Event(
    "feedback.unavailable",
    WARNING,
    "The database is slow or unavailable. Mail is sent without a token, and feedback may get a temporary error.",
    "reason",
)
CHECK_UNDECIDED = Event(
    "check.undecided",
    INFO,
    "A message check was inconclusive, usually because of a DNS failure; processing continues.",
    "check message_id peer_ip reason",
)
SPAM_FILTER_LOST = Event(
    "spam.filter_lost", WARNING, "The spam filter was unavailable or gave an invalid response.", "engine reason"
)
LOGIN_ACCEPTED = Event("login.accepted", INFO, "A client logged in.", "session_id peer_ip user mechanism")
LOGIN_REFUSED = Event(
    "login.refused",
    INFO,
    "Authentication failed. The username is not logged, since it may be a mistyped password.",
    "session_id peer_ip mechanism",
)
LOGIN_UNAVAILABLE = Event(
    "login.unavailable",
    WARNING,
    "Authentication backends were unavailable; the client got a temporary error.",
    "session_id peer_ip mechanism",
)
LOGIN_BACK_END_LOST = Event("login.back_end_lost", WARNING, "An `smtp-auth` backend was unavailable.", "form reason")
DELIVERY_DELIVERED = Event(
    "delivery.delivered", INFO, "The remote server accepted a message.", _DELIVERY_FIELDS, share="mail"
)
DELIVERY_DEFERRED = Event(
    "delivery.deferred",
    INFO,
    "A delivery attempt failed temporarily and will be retried.",
    f"{_DELIVERY_FIELDS} next_attempt_at reason",
    share="mail",
)
#: The ``reason`` for a message suppressed by its ``idempotency-key``.
REPEATED = "repeated"
#: The ``reason`` for a message that an operator cancelled.
CANCELLED = "cancelled"
#: The ``reason`` for a message that a script rejected, or an operator while it was held.
REJECTED = "rejected"
DELIVERY_FAILED = Event(
    "delivery.failed", INFO, "Delivery failed permanently.", f"{_DELIVERY_FIELDS} reason", share="mail"
)
MESSAGE_RETURNED = Event(
    "message.returned",
    INFO,
    "A bounce or other DSN was generated for the sender. The `reason` is `dead` if a dead letter has expired.",
    "message_id copy_id attempt reverse_path forward_path notice queue reason",
    share="mail",
)
DELIVERY_DUPLICATE = Event(
    "delivery.duplicate",
    WARNING,
    "The broker redelivered a message that the journal shows as sent or parked; it was not sent again.",
    "message_id copy_id attempt reverse_path forward_path outcome",
    share="mail",
)
DELIVERY_UNCERTAIN = Event(
    "delivery.uncertain",
    WARNING,
    "A message may arrive twice: a process died while sending it (`interrupted`), or another instance may have sent "
    "it without recording that in this instance's journal (`elsewhere`).",
    "message_id copy_id attempt reverse_path forward_path reason",
    share="mail",
)
DELIVERY_FALLBACK = Event(
    "delivery.fallback",
    WARNING,
    "The mapped source IP cannot be bound or has the wrong address family; the default IPs are used.",
    "message_id copy_id forward_path local_ip egress_source error",
    share="mail",
)
DELIVERY_HELD = Event(
    "delivery.held",
    WARNING,
    "The broker keeps rejecting a delivery result or a requeued message; the original stays in the outbox and "
    "publishing is retried.",
    "reason",
)
DELIVERY_HOST_OFFLINE = Event(
    "delivery.host_offline",
    INFO,
    "An MX host's IP address repeatedly refused connections or timed out; it is skipped for a few minutes.",
    "mx_host remote_ip egress_source reason",
)
DELIVERY_UNWELCOME = Event(
    "delivery.unwelcome",
    WARNING,
    "A site rejected a source IP before any mail was sent; that IP is not used for the site for a few minutes.",
    "site egress_source mx_host reply_code enhanced_code reply_text",
)
DELIVERY_PROXY_FAILED = Event(
    "delivery.proxy_failed",
    WARNING,
    "A source IP's SOCKS5 proxy is down or rejected the login; mail uses the other source IPs or is deferred.",
    "egress_source reason",
)
DELIVERY_ROUTE_PAUSED = Event(
    "delivery.route_paused",
    WARNING,
    "A smarthost rejected a route's login or account, or its quota is exhausted; the mail waits until the next probe.",
    "route site reason next_attempt_at",
)
DELIVERY_TOKEN_FAILED = Event(
    "delivery.token_failed",
    WARNING,
    "A route cannot get an OAuth2 access token; its mail is deferred once the last token has expired.",
    "route reason",
)
DELIVERY_TOKEN_UNSAVED = Event(
    "delivery.token_unsaved",
    WARNING,
    "A rotated OAuth2 refresh token could not be saved; until a later try succeeds, a restart would lose it.",
    "route reason",
)
DELIVERY_TOKEN_RESTORED = Event(
    "delivery.token_restored", INFO, "A route can obtain OAuth2 access tokens again.", "route"
)
DELIVERY_PLAINTEXT_AUTH = Event(
    "delivery.plaintext_auth", WARNING, "A named route is configured to allow authentication without TLS.", "route"
)
DELIVERY_BACKOFF = Event(
    "delivery.backoff",
    WARNING,
    "A site replied that its `rate` or `concurrency` limit was exceeded; its connection limit is lowered and recovers "
    "gradually.",
    "site egress_source reason connections reply_code enhanced_code reply_text",
)
DELIVERY_PARKED = Event(
    "delivery.parked",
    DEBUG,
    "A message was parked in the delay queues; this does not count as a delivery attempt.",
    "message_id copy_id parent_copy_id reverse_path forward_path tags site egress_source reason next_attempt_at",
    share="mail",
)
DELIVERY_REROUTED = Event(
    "delivery.rerouted",
    DEBUG,
    "A message was passed to the host that has its source IP; this does not count as a delivery attempt.",
    "message_id copy_id forward_path egress_source queue",
)
DELIVERY_NO_HOST_QUEUE = Event(
    "delivery.no_host_queue",
    WARNING,
    "This host's queue is missing or cannot be declared, so other hosts cannot forward mail that needs its source IPs.",
    "queue reason",
)
DELIVERY_THROTTLED = Event(
    "delivery.throttled",
    INFO,
    "Messages to a site are delayed by its delivery limits. Logged once a minute per site.",
    "site egress_source next_attempt_at",
)
DELIVERY_UNCHANGED = Event(
    "delivery.unchanged",
    WARNING,
    "A response pattern would have made a message invalid, so its changes were not applied.",
    "message_id copy_id reason",
    share="mail",
)
DELIVERY_FOLDED = Event(
    "delivery.folded",
    INFO,
    "Lines over 998 bytes were folded or re-encoded; signed bodies are left unchanged.",
    "message_id copy_id forward_path reason",
    share="mail",
)
DELIVERY_BCC_IGNORED = Event(
    "delivery.bcc_ignored",
    WARNING,
    "`mime.bcc` adds no recipient. Have the script publish a copy for each address, and remove `bcc`.",
    "message_id copy_id forward_path reason",
)
DELIVERY_UNSIGNED = Event(
    "delivery.unsigned",
    WARNING,
    "A message is being sent without an expected DKIM signature or ARC set.",
    "message_id copy_id forward_path reason",
    share="mail",
)
DELIVERY_FLOOD = Event(
    "delivery.flood",
    WARNING,
    "A reply matched a flood pattern; delivery to the site is paused or throttled.",
    "pattern message_id copy_id site egress_source reply_code enhanced_code reply_text",
)
MTA_STS_UNAVAILABLE = Event(
    "mta_sts.unavailable",
    INFO,
    "A domain's MTA-STS policy could not be fetched or cached; any previous policy remains in effect.",
    "domain reason",
)
TLS_REPORTED = Event(
    "tls.reported",
    INFO,
    "A TLS report (TLS-RPT) was queued for a domain.",
    "domain queue",
    share="mail",
)
TLS_REPORT_HELD = Event(
    "tls.report_held",
    WARNING,
    "TLS reports could not be recorded or published; this will be retried.",
    "domain queue reason",
)
DELIVERY_SWEPT = Event(
    "delivery.swept",
    INFO,
    "Limits, pauses or warm-ups changed, and messages that no longer need to wait were released from the delay queues.",
    "messages refused duration_ms",
)
DELIVERY_NOT_SWEPT = Event(
    "delivery.not_swept", WARNING, "The delay queues could not be scanned; this will be retried.", "reason"
)
DELIVERY_WAITING = Event(
    "delivery.waiting",
    WARNING,
    "Messages are waiting because the connection limit or, if `reason` says so, a process's open file limit was "
    "reached. Logged once a minute.",
    "reason",
)
JOURNAL_LOST = Event(
    "journal.lost",
    ERROR,
    "The delivery journal is not writable; delivery is paused until it recovers.",
    "reason",
)
JOURNAL_RESTORED = Event("journal.restored", INFO, "The delivery journal has recovered.", "")
STORE_LOST = Event(
    "store.lost",
    ERROR,
    "A message store read or write failed. Clients get a temporary error; queued mail is retried after "
    "`storage-reschedule`.",
    "session_id message_id reason",
)
STORE_SWEEP_SKIPPED = Event(
    "store.sweep_skipped", WARNING,
    "The message store sweep deleted nothing because it could not scan all queued mail.",
    "reason",
)  # fmt: skip
STORE_SWEPT = Event(
    "store.swept", INFO, "Unused content was deleted from the message store.",
    "messages size_bytes duration_ms",
)  # fmt: skip
STATE_LOST = Event(
    "state.lost", ERROR, "The rule database is unavailable; the last loaded rules remain in effect.", "reason"
)
STATE_RESTORED = Event("state.restored", INFO, "The rule database has recovered.", "")
BLOCK_ADDED = Event("block.added", WARNING, "A network was automatically added to the blocklist.", "network reason")
OUTBOX_DEAD = Event(
    "outbox.dead",
    WARNING,
    "An invalid outbox message, an unpublishable result or an undeliverable bounce was dead-lettered.",
    "message_id copy_id reverse_path forward_path queue size_bytes reason",
    share="mail",
)
DEAD_NOT_CHECKED = Event(
    "dead.not_checked", WARNING, "The dead letters could not be checked for expiry; this is retried.", "queue reason"
)
BROKER_LOST = Event("broker.lost", ERROR, "The broker is unavailable or not accepting messages.", "broker reason")
BROKER_RESTORED = Event("broker.restored", INFO, "The broker has recovered.", "broker duration_ms")
QUEUE_FEW_MEMBERS = Event(
    "queue.few_members",
    WARNING,
    "A queue has too few replicas to survive a node failure; add more with `rabbitmq-queues grow`.",
    "queue reason",
)
QUEUE_TRIMMED = Event(
    "queue.trimmed", INFO, "`results-limit` deleted the oldest results or undeliverable bounces.", "queue messages"
)
QUEUE_NOT_TRIMMED = Event(
    "queue.not_trimmed", WARNING, "`results-limit` could not be enforced; this will be retried.", "queue reason"
)
SERVICE_STARTED = Event("service.started", INFO, "A process is ready.", "role pid version")
SERVICE_STOPPING = Event("service.stopping", INFO, "A process is shutting down.", "role pid")
WORKER_STARTED = Event("worker.started", INFO, "The supervisor started a worker process.", "role pid")
WORKER_DIED = Event(
    "worker.died",
    ERROR,
    "A worker process exited unexpectedly and will be restarted.",
    "role pid status restart_s error",
)
CONFIG_LOADED = Event(
    "config.loaded",
    INFO,
    "The configuration was loaded; changes that require a restart are listed.",
    "changed needs_restart warnings",
)
CLUSTER_MISMATCH = Event(
    "cluster.mismatch",
    WARNING,
    "Another process uses the same queues but a different rule database or message store; `mismatch` says which.",
    "peer_node role mismatch",
)
CLUSTER_DUPLICATE_ID = Event(
    "cluster.duplicate_id", WARNING, "Another host of the cluster runs the same role with the same `server-id`.", "role"
)
CLUSTER_LOST = Event(
    "cluster.lost",
    ERROR,
    "PostgreSQL is unavailable; this host uses its local journal and its last known share of the delivery limits.",
    "reason",
)
CLUSTER_RESTORED = Event("cluster.restored", INFO, "PostgreSQL has recovered, and state is shared again.", "")
CLUSTER_STATEMENT_FAILED = Event(
    "cluster.statement_failed", ERROR, "PostgreSQL rejected a statement. Each kind of error is logged once.", "reason"
)
CERTIFICATE_RENEWED = Event(
    "certificate.renewed", INFO, "A changed certificate or key was reloaded for new sessions.", "file"
)
CERTIFICATE_REFUSED = Event(
    "certificate.refused",
    ERROR,
    "A changed certificate or key is invalid; the old one stays in use and loading is retried.",
    "file error",
)
SPOOL_REFUSED = Event(
    "spool.refused",
    WARNING,
    "A spool file was rejected, and moved to the failure directory if one is set.",
    "file reason",
)
SPOOL_HELD = Event(
    "spool.held", ERROR, "The spool directory could not be processed; this will be retried.", "file reason"
)
HEALTH_ERROR = Event(
    "health.error", ERROR, "The health assessment found that mail has stopped; repeated daily.", "check reason fix"
)
HEALTH_WARNING = Event(
    "health.warning", WARNING, "The health assessment found another problem; repeated daily.", "check reason fix"
)
HEALTH_RESOLVED = Event("health.resolved", INFO, "A problem that was logged has ended.", "check reason")
ALERT_SENT = Event("alert.sent", INFO, "A target in `alert-url` accepted a notification.", "target reason")
ALERT_FAILED = Event(
    "alert.failed", WARNING, "A notification could not be sent; this will be retried.", "target reason error"
)
CONFIG_REFUSED = Event("config.refused", ERROR, "The new configuration is invalid; nothing was changed.", "error")
LIBRARY = Event("library", WARNING, "A third-party library logged a warning or error.", "logger reason error traceback")
BUG = Event(
    "bug",
    ERROR,
    "An internal error occurred; no mail was lost. Please report it.",
    "error traceback session_id message_id role",
)

EVENTS: tuple[Event, ...] = tuple(value for value in list(vars().values()) if isinstance(value, Event))
"""All events, in documentation order."""
