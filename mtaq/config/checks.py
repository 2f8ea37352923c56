"""Consistency checks across configuration options.

Checks that touch the filesystem are in ``file_checks``. A check is skipped if one of its keys failed to parse, so each
error is reported only once.
"""

from __future__ import annotations

from collections.abc import Callable

from mtaq.config.draft import DraftSettings
from mtaq.config.errors import ConfigProblems
from mtaq.config.file_checks import (
    check_alert_library,
    check_auth_backends,
    check_certificates,
    check_client_cas,
    check_hooks,
    check_spool,
    check_store_library,
    check_user,
)
from mtaq.config.ineffective import (
    check_broker_certificates,
    check_ineffective,
    check_reduced_durations,
    check_reduced_sizes,
    check_smarthost_count,
)
from mtaq.config.smarthost import LoginError, LoginSettings
from mtaq.config.table import OPTIONS
from mtaq.model.queue_message import is_outbox_subqueue, urgent_queue

#: RFC 6409 §3.1, RFC 8314 §3.3.
SUBMISSION_PORTS = (587, 465)


def check_ports(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Check that every ``@port`` override names a configured port and that no port is used twice."""
    listen, metrics_address = draft.settings.listen, draft.settings.process.metrics_port
    for assignment in draft.assignments.values():
        if assignment.port is not None and assignment.port not in draft.ports():
            port_list = ", ".join(map(str, draft.ports())) or "none"
            problem = (
                f"port {assignment.port} is neither in smtp-port nor in smtp-secure-port; expected one of: {port_list}"
            )
            problems.error(problem, source=assignment.source, line=assignment.line, key=assignment.name)
    for port in sorted(set(listen.smtp_port) & set(listen.smtp_secure_port)):
        problem = f"port {port} is also in smtp-port; expected each port in only one of the two lists"
        draft.report_error(problems, problem, "smtp-secure-port")
    unsubscribe_address = draft.settings.feedback.unsubscribe_port
    other_ports = (*draft.ports(), metrics_address and metrics_address.port, draft.settings.console.www_port)
    if unsubscribe_address is not None and unsubscribe_address.port in other_ports:
        problem = f"port {unsubscribe_address.port} is already in use by mtaq; expected another port"
        draft.report_error(problems, problem, "unsubscribe-port")
    if metrics_address is not None and metrics_address.port in draft.ports():
        draft.report_error(
            problems, f"port {metrics_address.port} is an SMTP port; expected another port", "metrics-port"
        )


def check_console(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Check that the console has its own port and is exposed only with authentication."""
    settings = draft.settings
    console, metrics_address = settings.console, settings.process.metrics_port
    if console.www_url is not None and not console.requires_auth:
        problem = "www-auth is not set, so everyone whom the reverse proxy lets through has full access"
        draft.report_warning(problems, problem, "www-url")
    if console.www_proxies.covers_internet:
        problem = "any client can forge its address and evade the login lockout; expected only your proxies"
        draft.report_warning(problems, problem, "www-proxies")
    if console.www_port is None:
        return
    if console.www_port in draft.ports() or (metrics_address is not None and metrics_address.port == console.www_port):
        draft.report_error(
            problems, f"port {console.www_port} is used by another option; expected another port", "www-port"
        )
    if console.listen_ip != console.www_ip:
        draft.report_warning(
            problems, f"www-auth is not set, so the console listens only on {console.listen_ip}", "www-ip"
        )


def check_archive(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Check that the archive queue is not used for anything else."""
    queues = draft.settings.queues
    key_by_queue = {getattr(queues, key.replace("-", "_")): key for key in _QUEUE_KEYS}
    for port, options in draft.enabled_ports():
        name = options.smtp_archive.queue if options.smtp_archive else None
        if name is not None and (name in key_by_queue or is_outbox_subqueue(name, queues.rabbitmq_outbox)):
            problem = f"queue {name} is {key_by_queue.get(name, 'part of the outbox')}; expected a dedicated queue"
            draft.report_error(problems, problem, "smtp-archive", port=port)


def check_relay(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Check that authentication is offered on ports that relay only for authenticated clients."""
    for port, options in draft.enabled_ports():
        if options.smtp_relay == "authenticated" and not options.smtp_auth and not options.smtp_tls_client_ca:
            problem = f"port {port} offers no authentication; expected smtp-auth or smtp-tls-client-ca as well"
            draft.report_error(problems, problem, "smtp-relay", port=port)


def check_submission(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Check that untrusted clients cannot use a submission port to bypass the MX port's checks (RFC 6409 §4.3)."""
    for port, options in draft.enabled_ports():
        offers_auth = bool(options.smtp_auth or options.smtp_tls_client_ca)
        if options.smtp_auth_required:
            if not offers_auth:
                problem = f"port {port} offers no authentication; expected smtp-auth or smtp-tls-client-ca as well"
                draft.report_error(problems, problem, "smtp-auth-required", port=port)
        elif (port in SUBMISSION_PORTS or (offers_auth and port != 25)) and options.smtp_range.covers_internet:
            problem = (
                f"port {port} accepts mail for local addresses without authentication; expected "
                f"smtp-auth-required@{port}: true"
            )
            draft.report_warning(problems, problem, "smtp-auth", "smtp-tls-client-ca", "smtp-range", port=port)


def check_legacy_clients(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Warn about the settings that weaken security for legacy devices."""
    for port, options in draft.enabled_ports():
        networks = options.smtp_auth_plaintext_range
        if networks and options.smtp_auth:
            clients_text = "any client" if networks.covers_internet else "these networks"
            problem = (
                f"port {port} accepts unencrypted passwords from {clients_text}; list only devices that cannot use TLS"
            )
            draft.report_warning(problems, problem, "smtp-auth-plaintext-range", port=port)
        if options.smtp_tls_min in ("1.0", "1.1") and options.smtp_certificate:
            problem = (
                f"port {port} accepts TLS {options.smtp_tls_min} and weak ciphers, which are insecure; use this port "
                "only for legacy devices"
            )
            draft.report_warning(problems, problem, "smtp-tls-min", port=port)


def check_open_relay(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Reject a configuration that makes mtaq an open relay, and warn if a forwarding script would make it one."""
    queues = draft.settings.queues
    for port, options in draft.enabled_ports():
        if options.relay != "range" or not options.smtp_range.covers_internet:
            continue
        if queues.rabbitmq_inbox == queues.rabbitmq_outbox:
            problem = (
                f"an open relay on port {port}: anyone may connect and the inbox is the outbox; expected a smaller "
                "range, smtp-relay: none, or another rabbitmq-inbox"
            )
            draft.report_error(problems, problem, "smtp-range", port=port)
        elif queues.rabbitmq_inbox is not None and not options.smtp_auth_required:
            problem = (
                f"anyone may send mail for any recipient to the inbox through port {port}, which is an open relay if a "
                f"script forwards it; expected a smaller range, or smtp-relay@{port}: none"
            )
            draft.report_warning(problems, problem, "smtp-range", port=port)


def check_feedback_port(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Warn if other servers cannot deliver mail to ``feedback-address``. They use neither AUTH nor implicit TLS."""
    settings = draft.settings
    has_public_port = any(
        port in settings.listen.smtp_port
        and port not in SUBMISSION_PORTS
        and options.smtp_range.covers_internet
        and not options.smtp_auth_required
        for port, options in draft.enabled_ports()
    )
    if settings.feedback.feedback_address is not None and not has_public_port:
        problem = (
            "no port accepts mail from the Internet, so late bounces and complaints are lost unless another server "
            "passes them on; expected a separate port with smtp-range@PORT: 0.0.0.0/0;::/0 and smtp-relay@PORT: none"
        )
        draft.report_warning(problems, problem, "feedback-address")


def check_persistence(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Warn about non-persistent queues, which can lose accepted mail."""
    for name in ("rabbitmq-durable", "rabbitmq-persistent"):
        if not getattr(draft.settings.queues, name.replace("-", "_")):
            problem = "queued mail is lost when RabbitMQ restarts; set this to true unless that is acceptable"
            draft.report_warning(problems, problem, name)


def check_proxies(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Warn if anyone may send a PROXY header and so spoof their IP address."""
    if draft.settings.reception.smtp_proxy.covers_internet:
        problem = "any client can spoof its IP address and bypass smtp-range; list only your own proxies"
        draft.report_warning(problems, problem, "smtp-proxy")


def check_extract(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Warn if untrusted clients can choose queues, hosts and source IPs through x-mq headers."""
    for port, options in draft.enabled_ports():
        if options.smtp_extract == "true" and options.smtp_range.covers_internet:
            problem = f"port {port} trusts x-mq headers from any client; expected smtp-extract: trusted or false"
            draft.report_warning(problems, problem, "smtp-range", port=port)


def check_rejects(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Check that ``smtp-check`` enables the checks that ``smtp-check-reject`` and the result headers need."""
    for port, options in draft.enabled_ports():
        for check in options.smtp_check_reject:
            if check not in options.smtp_check:
                problem = f"{check} is not checked on port {port}; expected it in smtp-check as well"
                draft.report_error(problems, problem, "smtp-check-reject", port=port)
        if options.smtp_auth_results and not options.smtp_check:
            draft.report_warning(problems, f"no checks are enabled on port {port}; expected smtp-check as well",
                         "smtp-auth-results", port=port)  # fmt: skip
        if options.smtp_received_spf and not (options.smtp_auth_results and "spf" in options.smtp_check):
            draft.report_warning(
                problems,
                f"no effect on port {port}; requires smtp-auth-results, and spf in smtp-check",
                "smtp-received-spf",
                port=port,
            )


def check_greeting(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Check that clients cannot time out during the greeting delay."""
    for port, options in draft.enabled_ports():
        if options.smtp_greeting_delay >= options.smtp_timeout:
            problem = (
                f"sessions on port {port} time out after {options.smtp_timeout} s (smtp-timeout); expected a "
                "shorter delay"
            )
            draft.report_error(problems, problem, "smtp-greeting-delay", port=port)


def check_connections(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Check that the inbound and outbound connection limits do not exceed the total."""
    listen = draft.settings.listen
    for key, limit in (
        ("smtp-connections-in", listen.smtp_connections_in),
        ("smtp-connections-out", listen.smtp_connections_out),
    ):
        if limit is not None and limit > listen.smtp_connections:
            problem = (
                f"{limit} is more than smtp-connections, which is {listen.smtp_connections}; expected at most that"
            )
            draft.report_error(problems, problem, key)


def check_queues(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Check for queue name conflicts, such as results being published to the outbox."""
    queues = draft.settings.queues
    accepted_mail_queues = (queues.rabbitmq_inbox, queues.rabbitmq_local, queues.rabbitmq_reports)
    for key in (*_KEYS_ALLOWING_OUTBOX, *_KEYS_FORBIDDING_OUTBOX):
        name = getattr(queues, key.replace("-", "_")) or ""
        if name == queues.rabbitmq_outbox and key in _KEYS_FORBIDDING_OUTBOX:
            draft.report_error(
                problems, "is the outbox, so messages would be delivered again; expected another queue", key
            )
        elif name and key == "rabbitmq-refused" and name in accepted_mail_queues:
            draft.report_error(
                problems, "also receives accepted mail; expected a dedicated queue for rejected mail", key
            )
        elif is_outbox_subqueue(name, queues.rabbitmq_outbox):
            outbox = queues.rabbitmq_outbox
            reserved_names = f"{urgent_queue(outbox)}, {outbox}.host.* and {outbox}.delay.*"
            draft.report_error(
                problems, f"{reserved_names} are the outbox's urgent, host and delay queues; expected another name", key
            )


def check_queue_type(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Check that quorum queues are durable."""
    queues = draft.settings.queues
    if queues.rabbitmq_type == "quorum" and not queues.rabbitmq_durable:
        problem = "quorum queues are always durable; expected true, or rabbitmq-type: classic"
        draft.report_error(problems, problem, "rabbitmq-durable", "rabbitmq-type")


def check_smarthost(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Check that the smarthost credentials are complete, and that they are not set without a smarthost."""
    deliver = draft.settings.deliver
    login = LoginSettings.read_from(deliver, "smarthost_")
    try:
        login.resolve("smarthost-")
    except LoginError as error:
        draft.report_error(problems, str(error), f"smarthost-{error.setting}")
        return
    if login.password_warning is not None:
        draft.report_warning(problems, login.password_warning, "smarthost-password")
    if deliver.smarthost is None:
        for name in ("smarthost_username", "smarthost_replace_sender", "smarthost_fallback"):
            if getattr(deliver, name) is not None:
                problem = "there is no smarthost; expected smarthost or smarthost-provider as well"
                draft.report_error(problems, problem, name.replace("_", "-"))
    elif deliver.smarthost_allow_plaintext_auth:
        problem = "the smarthost password may be sent without TLS; use this only on a trusted network"
        draft.report_warning(problems, problem, "smarthost-allow-plaintext-auth")


def check_dane(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Warn if DANE is enabled without a trusted DNSSEC-validating resolver."""
    settings = draft.settings
    if "dane" in settings.deliver.delivery_tls_policies and not settings.dns.dns_trust_ad:
        problem = "dane has no effect without DNSSEC validation; expected dns-trust-ad: true as well"
        draft.report_warning(problems, problem, "delivery-tls-policies")


def check_failure_reporting(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Warn if delivery failures are not reported anywhere (RFC 5321 §6.1)."""
    settings = draft.settings
    if settings.dsn_queue is None and not (settings.queues.rabbitmq_failure or settings.queues.rabbitmq_results):
        problem = "delivery failures are not reported; set this to the outbox, or set rabbitmq-failure"
        draft.report_warning(problems, problem, "rabbitmq-dsn")


def check_attempt_timeout(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Warn if an attempt can outlast RabbitMQ's default consumer timeout of 30 minutes."""
    if draft.settings.deliver.delivery_attempt_timeout > 1700:
        problem = "close to or above RabbitMQ's consumer_timeout of 1800 seconds; raise that first"
        draft.report_warning(problems, problem, "delivery-attempt-timeout")


_KEYS_ALLOWING_OUTBOX = ("rabbitmq-inbox", "rabbitmq-local", "rabbitmq-dsn", "rabbitmq-tls-reports")
_KEYS_FORBIDDING_OUTBOX = (
    "rabbitmq-reports", "rabbitmq-refused", "rabbitmq-results", "rabbitmq-success", "rabbitmq-failure",
    "rabbitmq-retry", "rabbitmq-feedback", "rabbitmq-dead",
)  # fmt: skip
_QUEUE_KEYS = ("rabbitmq-outbox", *_KEYS_ALLOWING_OUTBOX, *_KEYS_FORBIDDING_OUTBOX)

CHECKS: tuple[tuple[tuple[str, ...], Callable[[DraftSettings, ConfigProblems], None]], ...] = (
    (("smtp-port", "smtp-secure-port", "metrics-port"), check_ports),
    (("smtp-port", "smtp-secure-port", "metrics-port", "www-port", "www-ip", "www-url", "www-proxies"), check_console),
    (("smtp-enabled", "smtp-certificate", "smtp-key", "user"), check_certificates),
    (("storage-address",), check_store_library),
    (("alert-url",), check_alert_library),
    (
        ("smtp-enabled", "smtp-auth", "smtp-auth-plaintext-range", "smtp-certificate", "smtp-key", "user"),
        check_auth_backends,
    ),
    (("smtp-enabled", "smtp-auth", "smtp-auth-plaintext-range", "smtp-tls-min"), check_legacy_clients),
    (("smtp-enabled", "smtp-certificate", "smtp-tls-client-ca", "user"), check_client_cas),
    (("smtp-enabled", "smtp-hook", "smtp-pipeline", "user"), check_hooks),
    (("spool-directory", "spool-fail-directory", "user"), check_spool),
    (("smtp-enabled", "smtp-archive", *_QUEUE_KEYS), check_archive),
    (("user",), check_user),
    (("smtp-enabled", "smtp-relay", "smtp-auth", "smtp-tls-client-ca"), check_relay),
    (("smtp-enabled", "smtp-range", "smtp-auth-required", "smtp-auth", "smtp-tls-client-ca"), check_submission),
    (
        (
            "smtp-enabled",
            "rabbitmq-inbox",
            "rabbitmq-outbox",
            "smtp-range",
            "smtp-relay",
            "smtp-auth",
            "smtp-tls-client-ca",
        ),
        check_open_relay,
    ),
    (("feedback-address", "smtp-port", "smtp-enabled", "smtp-range", "smtp-auth-required"), check_feedback_port),
    (("rabbitmq-durable", "rabbitmq-persistent"), check_persistence),
    (("smtp-proxy",), check_proxies),
    (("smtp-enabled", "smtp-range", "smtp-extract"), check_extract),
    (("smtp-enabled", "smtp-check", "smtp-check-reject", "smtp-auth-results", "smtp-received-spf"), check_rejects),
    (("smtp-enabled", "smtp-greeting-delay", "smtp-timeout"), check_greeting),
    (_QUEUE_KEYS, check_queues),
    (("smtp-connections", "smtp-connections-in", "smtp-connections-out"), check_connections),
    (("rabbitmq-type", "rabbitmq-durable"), check_queue_type),
    (tuple(key for key in OPTIONS if key.startswith("smarthost")), check_smarthost),
    (("rabbitmq-dsn", "rabbitmq-failure", "rabbitmq-results", "rabbitmq-outbox"), check_failure_reporting),
    (("delivery-attempt-timeout",), check_attempt_timeout),
    (("delivery-tls-policies", "dns-trust-ad"), check_dane),
    (("rabbitmq-address",), check_broker_certificates),
    (("smarthost",), check_smarthost_count),
    (tuple(OPTIONS), check_ineffective),
    (tuple(OPTIONS), check_reduced_sizes),
    (tuple(OPTIONS), check_reduced_durations),
)
"""Each check, with the keys it depends on."""
