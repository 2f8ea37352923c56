"""Warn about settings that are valid, but that another setting overrides, reduces or makes pointless."""

from __future__ import annotations

from urllib.parse import urlsplit

from mtaq.config.draft import DraftSettings
from mtaq.config.errors import ConfigProblems
from mtaq.config.inbound import ReceiveOptions
from mtaq.config.queues import max_content_bytes
from mtaq.config.settings import Settings
from mtaq.config.smarthost import MAX_HOSTS, parse_smarthosts
from mtaq.config.table import OPTIONS

#: Space-separated keys, when they have no effect, and whether that is the case.
_Condition = tuple[str, str, bool]

_RABBITMQ_ONLY = (
    "rabbitmq-verify rabbitmq-management rabbitmq-exchange rabbitmq-type rabbitmq-encoding rabbitmq-throttle "
    "rabbitmq-maxsize rabbitmq-heartbeat"
)
_STORE_KEYS = (
    "storage-policy storage-threshold storage-total-threshold storage-ttl storage-queues storage-timeout "
    "storage-reschedule storage-threads storage-max-size storage-reserve storage-checksum"
)


def check_ineffective(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Warn about each key that has no effect. A key that only repeats its default is harmless."""
    settings = draft.settings
    reasons = _map_keys_to_reasons(_list_conditions(settings))
    reasons_by_port = {
        port: _map_keys_to_reasons(_list_port_conditions(settings, port, options))
        for port, options in draft.enabled_ports()
    }
    for assignment in draft.assignments.values():
        key, option = assignment.key, OPTIONS[assignment.key]
        port_reasons = [found.get(key) for port, found in reasons_by_port.items() if assignment.port in (None, port)]
        reason = port_reasons[0] if port_reasons and all(port_reasons) else reasons.get(key)
        if reason and option.parser(assignment.text) != option.parser(option.default_text):
            problems.warn(
                f"has no effect {reason}", source=assignment.source, line=assignment.line, key=assignment.name
            )


def _map_keys_to_reasons(conditions: list[_Condition]) -> dict[str, str]:
    return {key: reason for keys, reason, holds in reversed(conditions) if holds for key in keys.split()}


def _list_conditions(settings: Settings) -> list[_Condition]:
    queues, deliver, console, log = settings.queues, settings.deliver, settings.console, settings.log
    broker = urlsplit(queues.rabbitmq_address[0])
    uses_tls = broker.scheme == "amqps" or (queues.rabbitmq_management or "").startswith("https:")
    return [
        (_RABBITMQ_ONLY, "with the embedded queue", broker.scheme == "embedded"),
        ("rabbitmq-verify", "without TLS; expected amqps:// in rabbitmq-address", not uses_tls),
        (
            "rabbitmq-maxpriority",
            "on quorum queues, where only priority 5 or higher overtakes other mail; see rabbitmq-type",
            broker.scheme != "embedded" and queues.rabbitmq_type == "quorum",
        ),
        (_STORE_KEYS, "without storage-address", settings.storage.storage_address is None),
        ("spool-delay spool-remove spool-extract", "without spool-directory", settings.spool.spool_directory is None),
        ("smtp-sink-port", "without smtp-sink-address", deliver.smtp_sink_address is None),
        (
            "smarthost-port smarthost-security smarthost-allow-plaintext-auth smarthost-signed-return-path",
            "without smarthost or smarthost-provider",
            deliver.smarthost is None,
        ),
        ("smarthost-signed-return-path", "with smarthost-replace-sender", deliver.smarthost_replace_sender is not None),
        (
            "smarthost-oauth2-tenant",
            "while smarthost-oauth2-token-url is set",
            deliver.smarthost_oauth2_token_url is not None,
        ),
        (
            "dsn-notify dsn-ret dsn-from dsn-delay-after",
            "while DSNs are disabled, except on messages that name a DSN queue; see rabbitmq-dsn",
            settings.dsn_queue is None,
        ),
        ("tls-report-from", "without rabbitmq-tls-reports", queues.rabbitmq_tls_reports is None),
        ("www-certificate www-private-key www-ciphers", "without www-secure-port", console.www_secure_port is None),
        ("www-roles", "without www-auth, so every console user has full access", not console.requires_auth),
        ("history-age history-dialogues history-subjects", "while history-size is 0", not log.history_size),
        ("traces-percent", "without traces-endpoint", log.traces_endpoint is None),
    ]


def _list_port_conditions(settings: Settings, port: int, options: ReceiveOptions) -> list[_Condition]:
    checks_spooled_mail = settings.spool.spool_directory is not None and "spam" in settings.reception.smtp_check
    return [
        ("smtp-ciphers smtp-tls-min", "without smtp-certificate", options.smtp_certificate is None),
        ("smtp-ciphers", "on TLS 1.3, which smtp-tls-min requires", options.smtp_tls_min == "1.3"),
        ("smtp-auth-plaintext-range", "without smtp-auth", not options.smtp_auth),
        ("smtp-hook-timeout", "without smtp-hook or smtp-pipeline", not (options.smtp_hook or options.smtp_pipeline)),
        ("smtp-greeting-delay", "on smtp-secure-port", port in settings.listen.smtp_secure_port),
        (
            "spamassassin-host spamassassin-port rspamd-address",
            "without spam in smtp-check",
            "spam" not in options.smtp_check and not checks_spooled_mail,
        ),
        ("spamassassin-host spamassassin-port", "while rspamd-address is set", options.rspamd_address is not None),
    ]


def check_reduced_sizes(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Warn if RabbitMQ's message size limit reduces a size that the operator has set."""
    queues, storage = draft.settings.queues, draft.settings.storage
    if queues.rabbitmq_address[0].startswith("embedded:"):
        return
    max_bytes = max_content_bytes(queues.rabbitmq_maxsize)
    remedy = "raise both rabbitmq-maxsize and RabbitMQ's max_message_size"
    if storage.storage_address is not None and storage.storage_policy in ("in", "all"):
        if storage.storage_threshold > max_bytes // 2:
            problem = f"reduced to {max_bytes // 2} bytes so that smaller messages fit RabbitMQ; {remedy}"
            draft.report_warning(problems, problem, "storage-threshold")
        return
    for port, options in draft.enabled_ports():
        if options.smtp_maxsize > max_bytes:
            store_setting = "storage-address" if storage.storage_address is None else "storage-policy: all"
            problem = f"reduced to {max_bytes} bytes so that messages fit RabbitMQ; set {store_setting}, or {remedy}"
            draft.report_warning(problems, problem, "smtp-maxsize", port=port)


def check_reduced_durations(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Warn if a timeout or retention period is cut short by a more general one."""
    deliver, log = draft.settings.deliver, draft.settings.log
    for port, options in draft.enabled_ports():
        if options.smtp_timeout > options.smtp_session_timeout:
            problem = f"limited to {options.smtp_session_timeout} s by smtp-session-timeout"
            draft.report_warning(problems, problem, "smtp-timeout", port=port)
    if log.history_dialogues > log.history_age:
        draft.report_warning(problems, f"limited to {log.history_age} s by history-age", "history-dialogues")
    defaults = OPTIONS["delivery-timeouts"].parser(OPTIONS["delivery-timeouts"].default_text)
    for phase, timeout_s in deliver.delivery_timeouts._asdict().items():
        if phase != "dot" and timeout_s > max(deliver.delivery_attempt_timeout, getattr(defaults, phase)):
            problem = f"{phase} is limited to {deliver.delivery_attempt_timeout} s by delivery-attempt-timeout"
            draft.report_warning(problems, problem, "delivery-timeouts")


def check_smarthost_count(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Warn if ``smarthost`` lists more hosts than a route can have."""
    smarthost = draft.settings.deliver.smarthost
    if smarthost is not None and len(parse_smarthosts(smarthost)) > MAX_HOSTS:
        draft.report_warning(problems, f"only the first {MAX_HOSTS} hosts are used", "smarthost")


def check_broker_certificates(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Warn if the broker URL names TLS files but does not use TLS."""
    broker = urlsplit(draft.settings.queues.rabbitmq_address[0])
    if broker.scheme == "amqp" and broker.query:
        problem = "cafile, certfile and keyfile have no effect and the connection is not encrypted; expected amqps://"
        draft.report_warning(problems, problem, "rabbitmq-address")
