"""Group health problems into *topics*, each of which has at most one alert at a time."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from mtaq.admin.diagnostics.finding import ERROR
from mtaq.admin.diagnostics.health.problem import Problem

#: Nothing is being delivered, or some sites fail while other mail gets through.
DELIVERY, SITES = "delivery", "sites"

#: By rule or by check. Any other check is a topic of its own, however many subjects it has.
_TOPICS = {
    **dict.fromkeys(("stuck", "route", "token", "failed", "delivery.proxy_failed"), DELIVERY),
    **dict.fromkeys(("away broker", "queues", "delivery.held"), "broker"),
    **dict.fromkeys(("away state.lost", "away cluster.lost", "cluster.statement_failed"), "database"),
    **dict.fromkeys(("stopped", "worker", "worker.died", "outbox"), "workers"),
    **dict.fromkeys(("backoff", "flood"), "throttles"),
    "destination": SITES,
    "away journal.lost": "journal",
    "away store.lost": "store outage",
}
#: Their subjects are unrelated to each other, and the configuration limits their number.
_CHECKS_WITH_TOPIC_PER_SUBJECT = ("away", "end", "inbox", "store", "unread")

#: The topics that each topic can cause, by their first word.
_CONSEQUENCES: Mapping[str, tuple[str, ...]] = {
    "disk": ("broker", "journal", "store", "database", "workers", "inbox", "spool.held"),
    "broker": ("workers", "inbox", "unread", "source-ip", "spool.held", "store"),
    "database": ("workers", "source-ip"),
    "journal": ("workers",),
    "store outage": ("store", "inbox", "spool.held"),
    "workers": ("source-ip",),
    DELIVERY: (SITES, "throttles"),
}


def group_by_topic(problems: Iterable[Problem], reported_site_rules: Iterable[str] | None) -> dict[str, list[Problem]]:
    """Group *problems*, keeping their order.

    Args:
        problems: The result of the assessment.
        reported_site_rules: The rules of the ``SITES`` alert, or ``None`` if there is none. Whenever no other mail
            happens to be delivered, the assessment reports failing sites as ``stuck``, which is not a new problem.
    """
    groups: dict[str, list[Problem]] = {}
    for problem in problems:
        topic = _get_topic(problem)
        if problem.check == "stuck" and reported_site_rules is not None:
            rule_for_site = f"{problem.rule.replace('stuck', 'destination', 1)} {problem.site}"
            if problem.severity is not ERROR or rule_for_site in reported_site_rules:
                topic = SITES
        groups.setdefault(topic, []).append(problem)
    return groups


def _get_topic(problem: Problem) -> str:
    if problem.rule.startswith("failed "):
        return SITES
    if problem.rule.startswith("end DKIM key "):
        return "end DKIM key"
    default = problem.rule if problem.check in _CHECKS_WITH_TOPIC_PER_SUBJECT else problem.check
    return _TOPICS.get(problem.rule) or _TOPICS.get(problem.check, default)


def can_cause(cause: str, main_problem: Problem, topic: str) -> bool:
    """Return whether *topic* may be a mere consequence of another topic, *cause*."""
    is_outage = main_problem.severity is ERROR or cause == DELIVERY  # a warning may stand for weeks
    return is_outage and topic != cause and topic.partition(" ")[0] in _CONSEQUENCES.get(cause, ())


def is_immediate(topic: str) -> bool:
    """Return whether *topic* is reported at first sight, because a restart neither causes nor fixes it."""
    return topic == "dead" or topic.startswith("end ")


def needs_broker(topic: str) -> bool:
    """Return whether the problems of *topic* may be invisible while the broker is unavailable."""
    return topic.partition(" ")[0] not in ("end", "chain", "disk", "store", "database", "certificate.refused")


def needs_database(topic: str) -> bool:
    """Return whether the problems of *topic* may be invisible while the rule database is unavailable."""
    return topic in (DELIVERY, "pauses", "throttles", "source-ip", "results-limit", "end DKIM key")
