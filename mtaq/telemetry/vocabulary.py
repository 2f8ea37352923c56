"""The words of the log: which events there are, how important each is, and the fields a line may carry.

Declares only. ``mtaq.telemetry.events`` writes them, ``docs/reference/events.md`` is generated from here.
"""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Literal, NamedTuple, TypedDict

DEBUG, INFO, WARNING, ERROR = range(4)

LEVELS: dict[str, int] = {"debug": DEBUG, "info": INFO, "warning": WARNING, "error": ERROR}
"""The words of ``log-level``, least important first."""

LEVEL_NAMES: tuple[str, ...] = tuple(LEVELS)


class Fields(TypedDict, total=False):
    """What a line may carry beside event, time, level and node, and what it means. ``None`` is not written."""

    arc: Annotated[str | None, "word of `checks` for the chain of earlier hosts"]
    attempt: Annotated[int | None, "number of the attempt, from 1"]
    broker: Annotated[str | None, "which broker, without its password"]
    changed: Annotated[str | None, "keys whose new value is in effect"]
    check: Annotated[str | None, "which check"]
    concerns: Annotated[str | None, "whom a failure is about: message, recipient, host, site, or here"]
    dkim: Annotated[str | None, "words of `checks` for the signatures, each once"]
    dmarc: Annotated[str | None, "word of `checks` for the policy of the author's domain"]
    domain: Annotated[str | None, "the domain that it is about"]
    duration_ms: Annotated[float | None, "milliseconds that the unit of work took"]
    egress_source: Annotated[str | None, "local address that the connection leaves from"]
    engine: Annotated[str | None, "spamassassin or rspamd"]
    enhanced_code: Annotated[str | None, "enhanced status code (RFC 3463)"]
    error: Annotated[str | None, "the error in its own words"]
    file: Annotated[str | None, "path of the file or folder that it is about"]
    form: Annotated[str | None, "form of `smtp-auth`, without secrets"]
    forward_path: Annotated[str | None, "recipient's address; of several recipients all, with blanks between them"]
    helo: Annotated[str | None, "the name that the client gave in EHLO or HELO"]
    hook: Annotated[str | None, "the operator's own code, without its password"]
    iprev: Annotated[str | None, "word of `checks` for the client's reverse name"]
    local_ip: Annotated[str | None, "our address"]
    local_port: Annotated[int | None, "our port"]
    logger: Annotated[str | None, "which part of the library"]
    mechanism: Annotated[str | None, "SASL mechanism (RFC 4954)"]
    message_id: Annotated[str | None, "identity in the queues; the same in reception, attempts and results"]
    messages: Annotated[int | None, "number of messages"]
    mx_host: Annotated[str | None, "name of the host that was tried"]
    mismatch: Annotated[str | None, "configuration keys that lead to different places"]
    needs_restart: Annotated[str | None, "keys whose new value waits for a restart"]
    network: Annotated[str | None, "addresses that may not connect, in CIDR notation"]
    next_attempt_at: Annotated[datetime | None, "when it is tried again"]
    notice: Annotated[str | None, "failure, delay or success"]
    outcome: Annotated[str | None, "delivered, deferred or failed"]
    pattern: Annotated[str | None, "which entry of the runtime state"]
    peer_ip: Annotated[str | None, "the client's address"]
    peer_node: Annotated[str | None, "the `server-id` of another mtaq process"]
    peer_port: Annotated[int | None, "the client's port"]
    pid: Annotated[int | None, "process id"]
    point: Annotated[str | None, "where the code was asked: sender, recipient, message or pipeline"]
    proxy_ip: Annotated[str | None, "address of the proxy that told the client's address"]
    queue: Annotated[str | None, "name of the queue"]
    reason: Annotated[str | None, "why, more exact than what the peer was told"]
    recipients: Annotated[int | None, "number of recipients"]
    refused: Annotated[int | None, "number of refusals"]
    remote_ip: Annotated[str | None, "address of the host that was tried"]
    repaired: Annotated[str | None, "what was repaired of it, in the words of `smtp-repair`"]
    reply_code: Annotated[
        int | None, "reply code (RFC 5321 §4.2): ours in session and message lines, the peer's in delivery lines"
    ]
    reply_text: Annotated[str | None, "text of that reply"]
    report: Annotated[str | None, "what kind: dsn, mdn, arf, dmarc or tlsrpt"]
    restart_s: Annotated[float | None, "seconds until it is started again"]
    result: Annotated[str | None, "`result` of the result message"]
    reverse_path: Annotated[str | None, "sender's address; empty for the null reverse-path"]
    role: Annotated[str | None, "receive, deliver, console or run"]
    session_id: Annotated[str | None, "identity of the SMTP session"]
    session_messages: Annotated[int | None, "messages accepted in the session"]
    site: Annotated[str | None, "all domains with the same MX hosts"]
    size_bytes: Annotated[int | None, "size of the content"]
    spam: Annotated[str | None, "word of `checks` of the spam filter"]
    spf: Annotated[str | None, "word of `checks` for the client and the reverse-path"]
    state: Annotated[str | None, "`state` of the result message"]
    status: Annotated[int | None, "exit status; negative: the signal that ended it"]
    tags: Annotated[str | None, "tags of the message, with commas between them"]
    tls_version: Annotated[str | None, "version of TLS; absent or empty in plain text"]
    traceback: Annotated[str | None, "where it happened, innermost last"]
    user: Annotated[str | None, "who logged in"]
    version: Annotated[str | None, "version of mtaq"]
    warnings: Annotated[str | None, "what the operator should change"]


class Event(NamedTuple):
    """One kind of line.

    Attributes:
        name: Written into ``event``.
        level: One of ``DEBUG``, ``INFO``, ``WARNING``, ``ERROR``.
        meaning: What happened, one sentence.
        fields: What such a line may carry.
        share: Of the history of messages, whatever ``log-level`` is: ``mail`` or ``refused``; empty for what is no part
            of a message's story.
    """

    name: str
    level: int
    meaning: str
    fields: str
    share: Literal["", "mail", "refused"] = ""


_SESSION = "session_id peer_ip peer_port proxy_ip local_ip local_port"
_MESSAGE = (
    "session_id peer_ip helo user reverse_path forward_path recipients tags size_bytes spf dkim dmarc arc iprev spam"
)
_REPLY = "reply_code enhanced_code reply_text"
_DELIVERY = (
    "message_id attempt reverse_path forward_path tags site mx_host remote_ip egress_source tls_version "
    f"{_REPLY} state result concerns outcome size_bytes duration_ms"
)

SESSION_REFUSED = Event(
    "session.refused",
    INFO,
    "A client was turned away before its session began.",
    f"{_SESSION} reply_code enhanced_code reason",
    share="refused",
)
SESSION_CLOSED = Event(
    "session.closed",
    INFO,
    "A session ended; the line sums it up.",
    f"{_SESSION} helo tls_version session_messages duration_ms reason",
)
PROXY_REFUSED = Event(
    "proxy.refused",
    INFO,
    "A proxy was closed for its PROXY header: none came, or it was wrong.",
    "peer_ip peer_port reason",
)
MESSAGE_ACCEPTED = Event(
    "message.accepted",
    INFO,
    "A message was answered 250: it is safe in the queue.",
    f"{_MESSAGE} message_id queue repaired duration_ms",
    share="mail",
)
MESSAGE_REFUSED = Event(
    "message.refused",
    INFO,
    "A mail transaction was refused.",
    f"{_MESSAGE} reply_code enhanced_code reason",
    share="refused",
)
_HOOK = "hook point message_id peer_ip reverse_path forward_path duration_ms"
HOOK_FAILED = Event(
    "hook.failed",
    WARNING,
    "The operator's own code gave no usable answer; the client is told to try again.",
    f"{_HOOK} reason error traceback",
    share="mail",
)
MESSAGE_CHANGED = Event(
    "message.changed", INFO, "A hook or a step of a pipeline changed a message.", _HOOK, share="mail"
)
MESSAGE_DROPPED = Event(
    "message.dropped",
    INFO,
    "A hook or a step of a pipeline dropped a message; the client is told 250.",
    f"{_MESSAGE} message_id hook point",
    share="mail",
)
REPORT_RECOGNISED = Event(
    "report.recognised",
    INFO,
    "A message to a local address is a report, and was read.",
    "session_id message_id peer_ip reverse_path forward_path report",
    share="mail",
)
CHECK_UNDECIDED = Event(
    "check.undecided",
    INFO,
    "A check of a message came to no result, mostly because DNS did not answer; the message goes on.",
    "check message_id peer_ip reason",
)
SPAM_FILTER_LOST = Event("spam.filter_lost", WARNING, "The spam filter gave no usable answer.", "engine reason")
LOGIN_ACCEPTED = Event("login.accepted", INFO, "A client logged in.", "session_id peer_ip user mechanism")
LOGIN_REFUSED = Event(
    "login.refused",
    INFO,
    "A client gave a wrong user or password; neither is logged, since people type one in place of the other.",
    "session_id peer_ip mechanism",
)
LOGIN_UNAVAILABLE = Event(
    "login.unavailable",
    WARNING,
    "A login could not be judged, because back ends did not answer; the client was told to try again.",
    "session_id peer_ip mechanism",
)
LOGIN_BACK_END_LOST = Event("login.back_end_lost", WARNING, "A back end of `smtp-auth` did not answer.", "form reason")
DELIVERY_DELIVERED = Event(
    "delivery.delivered", INFO, "A peer took responsibility for a message.", _DELIVERY, share="mail"
)
DELIVERY_DEFERRED = Event(
    "delivery.deferred",
    INFO,
    "An attempt failed for now; another follows.",
    f"{_DELIVERY} next_attempt_at reason",
    share="mail",
)
#: The ``reason`` of a message that was not sent, because it had come before with the same ``idempotency-key``.
REPEATED = "repeated"
DELIVERY_FAILED = Event(
    "delivery.failed", INFO, "A message was given up for good.", f"{_DELIVERY} reason", share="mail"
)
MESSAGE_RETURNED = Event(
    "message.returned",
    INFO,
    "A notice about a message was made for its sender.",
    "message_id attempt reverse_path forward_path notice queue",
    share="mail",
)
DELIVERY_DUPLICATE = Event(
    "delivery.duplicate",
    WARNING,
    "The broker handed out a message again that the journal knows, sent or parked; it was not sent again.",
    "message_id attempt reverse_path forward_path outcome",
    share="mail",
)
DELIVERY_UNCERTAIN = Event(
    "delivery.uncertain",
    WARNING,
    "A message is sent again that may have arrived before: its content was going out when a process died "
    "(`interrupted`), or another instance had it, whose journal is not ours (`elsewhere`).",
    "message_id attempt reverse_path forward_path reason",
    share="mail",
)
DELIVERY_FALLBACK = Event(
    "delivery.fallback",
    WARNING,
    "The mapped source IP cannot be bound or has the wrong address family; the default IPs are used.",
    "message_id forward_path local_ip egress_source error",
    share="mail",
)
DELIVERY_HELD = Event(
    "delivery.held",
    WARNING,
    "The broker keeps refusing what follows from an attempt; the message stays in the outbox, and it is offered again.",
    "reason",
)
DELIVERY_HOST_OFFLINE = Event(
    "delivery.host_offline",
    INFO,
    "An address of a mail host refused connections or was silent again and again; it is not tried for some minutes.",
    "mx_host remote_ip egress_source reason",
)
DELIVERY_UNWELCOME = Event(
    "delivery.unwelcome",
    WARNING,
    "A site refused one of our addresses before any mail: it is not used there for some minutes.",
    "site egress_source mx_host reply_code enhanced_code reply_text",
)
DELIVERY_PARKED = Event(
    "delivery.parked",
    DEBUG,
    "A message has to wait, and does so in the delay queues; that is no attempt.",
    "message_id reverse_path forward_path site egress_source reason next_attempt_at",
    share="mail",
)
DELIVERY_THROTTLED = Event(
    "delivery.throttled",
    INFO,
    "Messages to a site have to wait for their turn under its limits. Told once a minute for each site.",
    "site egress_source next_attempt_at",
)
DELIVERY_UNCHANGED = Event(
    "delivery.unchanged",
    WARNING,
    "A response pattern would make a message of the wrong form; the message stays as it was.",
    "message_id reason",
    share="mail",
)
DELIVERY_FOLDED = Event(
    "delivery.folded",
    INFO,
    "Lines beyond 998 octets were folded, or their parts encoded; a signed body keeps them.",
    "message_id forward_path reason",
    share="mail",
)
DELIVERY_UNSIGNED = Event(
    "delivery.unsigned",
    WARNING,
    "A message goes without a DKIM signature or an ARC set that it might have had.",
    "message_id forward_path reason",
    share="mail",
)
DELIVERY_FLOOD = Event(
    "delivery.flood",
    WARNING,
    "A reply matched a flood pattern: what goes this way is paused or slowed down.",
    "pattern message_id site egress_source reply_code enhanced_code reply_text",
)
MTA_STS_UNAVAILABLE = Event(
    "mta_sts.unavailable",
    INFO,
    "The MTA-STS policy that a domain announces cannot be had, or not be kept; what was had before stays in force.",
    "domain reason",
)
TLS_REPORTED = Event(
    "tls.reported",
    INFO,
    "A report on TLS to the owner of a domain was put into its queue.",
    "domain queue",
    share="mail",
)
TLS_REPORT_HELD = Event(
    "tls.report_held",
    WARNING,
    "Reports on TLS cannot be counted or published now; it is tried again.",
    "domain queue reason",
)
DELIVERY_SWEPT = Event(
    "delivery.swept",
    INFO,
    "Limits, pauses or warm-ups have changed, and what need not wait any more was requeued from the delay queues.",
    "messages refused duration_ms",
)
DELIVERY_NOT_SWEPT = Event(
    "delivery.not_swept", WARNING, "The delay queues could not be looked through; it is tried again.", "reason"
)
DELIVERY_WAITING = Event(
    "delivery.waiting",
    WARNING,
    "The instance has as many connections as it may, or a process (``reason``) as many open files; messages wait for"
    " one to end. Told once a minute.",
    "reason",
)
JOURNAL_LOST = Event(
    "journal.lost",
    ERROR,
    "The delivery journal cannot be written; no attempt is begun until it can.",
    "reason",
)
JOURNAL_RESTORED = Event("journal.restored", INFO, "The delivery journal works again.", "")
STORE_LOST = Event(
    "store.lost",
    ERROR,
    "The message store did not take or give a content. Clients are to try again; mail waits for `storage-reschedule`.",
    "session_id message_id reason",
)
STORE_SWEEP_SKIPPED = Event(
    "store.sweep_skipped", WARNING, "The message store sweep deleted nothing because it could not see all queued mail.",
    "reason",
)  # fmt: skip
STORE_SWEPT = Event(
    "store.swept", INFO, "Content that nobody needs any more was deleted from the message store.",
    "messages size_bytes duration_ms",
)  # fmt: skip
STATE_LOST = Event(
    "state.lost", ERROR, "The database of the runtime state is away; what was known last stays in force.", "reason"
)
STATE_RESTORED = Event("state.restored", INFO, "The database of the runtime state works again.", "")
BLOCK_ADDED = Event(
    "block.added", WARNING, "A network was put on the blocked list without an operator's doing.", "network reason"
)
OUTBOX_DEAD = Event(
    "outbox.dead",
    WARNING,
    "An invalid outbox message, an unpublishable result or an undeliverable bounce was moved to the dead queue.",
    "message_id reverse_path forward_path queue size_bytes reason",
    share="mail",
)
BROKER_LOST = Event("broker.lost", ERROR, "The broker is away or takes nothing.", "broker reason")
BROKER_RESTORED = Event("broker.restored", INFO, "The broker works again.", "broker duration_ms")
QUEUE_FEW_MEMBERS = Event(
    "queue.few_members",
    WARNING,
    "Too few nodes of the cluster keep a queue for it to do without one of them; `rabbitmq-queues grow` adds some.",
    "queue reason",
)
SERVICE_STARTED = Event("service.started", INFO, "A process is ready to work.", "role pid version")
SERVICE_STOPPING = Event("service.stopping", INFO, "A process was told to stop.", "role pid")
WORKER_STARTED = Event("worker.started", INFO, "The supervisor started a worker process.", "role pid")
WORKER_DIED = Event(
    "worker.died",
    ERROR,
    "A worker process ended although nobody told it to; it is started again.",
    "role pid status restart_s error",
)
CONFIG_LOADED = Event(
    "config.loaded",
    INFO,
    "A configuration took effect; what needs a restart is named.",
    "changed needs_restart warnings",
)
CLUSTER_MISMATCH = Event(
    "cluster.mismatch",
    WARNING,
    "Another process uses the same queues but a different rule database or message store; `mismatch` says which.",
    "peer_node role mismatch",
)
CERTIFICATE_RENEWED = Event(
    "certificate.renewed", INFO, "A certificate or its key changed on disk; new sessions have the new one.", "file"
)
CERTIFICATE_REFUSED = Event(
    "certificate.refused",
    ERROR,
    "A certificate or its key changed on disk and cannot be used; the old one serves on, the files are tried again.",
    "file error",
)
SPOOL_REFUSED = Event(
    "spool.refused", WARNING, "A file of the spool directory is not taken; it was put aside, or left.", "file reason"
)
SPOOL_HELD = Event(
    "spool.held", ERROR, "The spool directory cannot be worked on for now; it is tried again.", "file reason"
)
CONFIG_REFUSED = Event("config.refused", ERROR, "A new configuration has mistakes; nothing was changed.", "error")
LIBRARY = Event("library", WARNING, "A library that mtaq uses has something to say.", "logger reason error traceback")
BUG = Event(
    "bug",
    ERROR,
    "Something happened that should be impossible; mail is kept. Please report it.",
    "error traceback session_id message_id role",
)

EVENTS: tuple[Event, ...] = tuple(value for value in list(vars().values()) if isinstance(value, Event))
"""Every event in the order of the documents."""
