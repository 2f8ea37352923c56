"""Checks for the processes and for the services that they depend on."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from mtaq.admin.diagnostics.finding import ERROR, WARNING
from mtaq.admin.diagnostics.health.observation import Observation
from mtaq.admin.diagnostics.health.problem import Problem, as_sentence
from mtaq.admin.diagnostics.postgresql import CONNECTION_LIMIT_FIX
from mtaq.broker.setup import is_embedded
from mtaq.model.queue_message import STALLED, WAITING_FOR_DATABASE
from mtaq.storage.postgresql.database import is_connection_limit
from mtaq.telemetry.incidents import Incident

_ROLE_NAMES = {"receive": "SMTP server worker", "deliver": "Delivery worker"}
_BROKER_STATES = {"blocked": "is blocking publishers", "silent": "is not confirming messages"}

TOKEN_FIX = "Check the token endpoint and the route's OAuth2 credentials. Then retry with `mtaq flush --all`."  # noqa: S105
#: A worker notices recovery only when it next uses the route. Later on, the deferred mail shows the problem.
_TOKEN_FAILURE_TTL_S = 60

_RECENT_FAILURES = {
    "login.back_end_lost": (600, "An authentication backend is unavailable", "Test it with `mtaq check-auth USER`."),
    "spam.filter_lost": (600, "The spam filter is not responding", "Check that the filter is running."),
    "hook.failed": (600, "A hook is failing", "See `hook.failed` in the log; senders get a temporary error."),
    "certificate.refused": (600, "A new certificate cannot be used", "Install a matching certificate and key."),
    "spool.held": (600, "The spool directory cannot be processed", "Check its permissions and free space."),
    "delivery.proxy_failed": (600, "A SOCKS5 proxy has failed", "Check the proxy that `mtaq source list` shows."),
    "delivery.held": (120, "The broker is rejecting results or retries", "Check the length limits of its queues."),
    "cluster.statement_failed": (60, "PostgreSQL is rejecting statements", "Check the database user's privileges."),
    "worker.died": (60, "A worker crashed and was restarted", "See `worker.died` in the log."),
}
"""Failure events that have no matching recovery event, mapped to (seconds to show the problem, title, fix)."""


def check_processes(observation: Observation) -> Iterator[Problem]:
    """Report that mtaq is not running, or that some of its processes hang or keep exiting."""
    processes = observation.processes
    if processes.supervisors == []:
        yield Problem(
            rule="stopped", severity=ERROR, title="mtaq is not running",
            text=f"No process is registered in {observation.settings.process.run_directory}.",
            fix="Start it with `mtaq run`, or start its service or containers.",
        )  # fmt: skip
    for name in processes.unresponsive:
        title = f"The supervisor “{name}” is not responding"
        yield Problem(rule=f"worker {name}", severity=ERROR, title=title, fix="Restart mtaq.")
    for worker in processes.workers:
        name, rule = f"{_ROLE_NAMES[worker.role]} {worker.number}", f"worker {worker.role} {worker.number}"
        if worker.state == "silent":
            fix = "Check that the host has CPU and memory to spare, or restart mtaq."
            yield Problem(rule=rule, severity=ERROR, title=f"{name} is not responding", fix=fix)
        elif worker.state == "stopped":
            fix = "See `worker.died` in the log for the reason. mtaq keeps restarting it."
            yield Problem(rule=rule, severity=ERROR, title=f"{name} has stopped", fix=fix)
        elif worker.state == "running" and worker.broker == STALLED and processes.latest("journal.lost") is None:
            text = as_sentence(incident.reason) if (incident := processes.latest(STALLED)) else ""
            fix = "See the errors and warnings in the log. Delivery resumes by itself once the cause is gone."
            yield Problem(rule=rule, severity=ERROR, title=f"{name} cannot deliver mail", text=text, fix=fix)


def check_broker(observation: Observation) -> Iterator[Problem]:
    """Report a broker outage that the workers or the health probe have noticed."""
    workers, error = observation.processes.workers, observation.queues.error
    states = [worker.broker for worker in workers if worker.state == "running"]
    failing_states = [state for state in states if state not in ("up", WAITING_FOR_DATABASE, STALLED)]
    incident = observation.processes.latest("broker.lost")
    if uses_embedded_queue := is_embedded(observation.settings):
        name, fix = "The embedded queue", "Check the free space and permissions of the directory in rabbitmq-address."
    elif "blocked" in failing_states:
        name, fix = "RabbitMQ", "Free up memory or disk space on the broker; see `rabbitmq-diagnostics alarms`."
    else:
        name, fix = "RabbitMQ", "Start RabbitMQ, or check rabbitmq-address and the network. mtaq reconnects by itself."
    # Idle workers do not write to the embedded queue, so we may notice first. Another user may just lack permission.
    is_unreachable = error and (observation.processes.supervisors is not None if uses_embedded_queue else not states)
    if failing_states or is_unreachable or (incident and not states):
        state = next(
            (_BROKER_STATES[broker_state] for broker_state in _BROKER_STATES if broker_state in failing_states),
            "is unavailable",
        )
        reason = as_sentence(error if incident is None else incident.reason)
        yield Problem(
            rule="away broker", severity=ERROR, title=f"{name} {state}",
            text=f"Mail cannot be queued or delivered without the broker. {reason}".strip(), fix=fix,
            since=None if incident is None else incident.since,
        )  # fmt: skip
    elif error:
        title = "The queue depths cannot be read"
        yield Problem(rule="queues", severity=WARNING, title=title, text=as_sentence(error), fix=fix)


def check_storage(observation: Observation) -> Iterator[Problem]:
    """Report outages of the journal, the rule database and the message store."""
    if (journal_incident := observation.processes.latest("journal.lost")) is not None:
        yield Problem(
            rule="away journal.lost", severity=ERROR, title="The journal cannot be written",
            text=f"Delivery is suspended. {as_sentence(journal_incident.reason)}".strip(),
            fix="Check the free space and permissions of data-directory.", since=journal_incident.since,
        )  # fmt: skip
    database_incident = observation.processes.latest("state.lost")
    if database_incident is not None or observation.database_error:
        reason = as_sentence(observation.database_error if database_incident is None else database_incident.reason)
        if any(worker.broker == WAITING_FOR_DATABASE for worker in observation.processes.workers):
            severity, effect = ERROR, "Workers cannot start until they have loaded the rules."
        else:
            severity, effect = WARNING, "Running workers keep the rules that they last loaded."
        problem = Problem(
            rule="away state.lost", severity=severity, title="The rule database is unavailable",
            text=f"{effect} {reason}".strip(),
            fix="Check the database in database-address.",
            since=None if database_incident is None else database_incident.since,
        )  # fmt: skip
        yield _name_connection_limit(problem)
    elif (cluster_incident := observation.processes.latest("cluster.lost")) is not None:
        problem = Problem(
            rule="away cluster.lost", severity=WARNING, title="PostgreSQL is unavailable",
            text=f"Mail with an idempotency key waits. {as_sentence(cluster_incident.reason)}",
            fix="Check that database-address leads to the primary.", since=cluster_incident.since,
        )  # fmt: skip
        yield _name_connection_limit(problem)
    if observation.store_error:
        yield Problem(
            rule="away store.lost", severity=ERROR, title="The message store is unavailable",
            text=f"Mail that needs it is neither accepted nor delivered. {as_sentence(observation.store_error)}",
            fix="Check that storage-address is mounted or reachable, and writable. Queued mail is retried by itself.",
        )  # fmt: skip


def _name_connection_limit(outage: Problem) -> Problem:
    if not is_connection_limit(outage.text):
        return outage
    return replace(outage, title="PostgreSQL allows no more connections", fix=CONNECTION_LIMIT_FIX)


def check_tokens(observation: Observation) -> Iterator[Problem]:
    """Report the routes for which no OAuth2 token can be obtained."""
    failures = {
        open_incident.subject: open_incident
        for open_incident in observation.processes.incidents
        if open_incident.event == "delivery.token_failed"
    }
    for route, incident in failures.items():
        if observation.now - incident.at < _TOKEN_FAILURE_TTL_S:
            yield Problem(
                rule=f"token {route}", severity=ERROR, title=f"Route {route} cannot get an OAuth2 token",
                text=f"Its mail is deferred. {as_sentence(incident.reason)}".strip(), fix=TOKEN_FIX,
                since=incident.since,
            )  # fmt: skip


def check_recent_failures(observation: Observation) -> Iterator[Problem]:
    """Report failures that were logged in the last few minutes."""
    incidents = [each for each in observation.processes.incidents if not _has_proxy_recovered(each, observation)]
    for event, (ttl_s, title, fix) in _RECENT_FAILURES.items():
        for incident in sorted(incidents, key=lambda incident: -incident.at):
            if incident.event == event and incident.subject != "console" and observation.now - incident.at < ttl_s:
                text = as_sentence(incident.reason)
                yield Problem(rule=event, severity=WARNING, title=title, text=text, fix=fix, since=incident.at)
                break


def _has_proxy_recovered(incident: Incident, observation: Observation) -> bool:
    return incident.event == "delivery.proxy_failed" and any(
        attempt.outcome == "delivered" and attempt.source == incident.subject and attempt.at > incident.at
        for attempt in observation.mail.attempts
    )
