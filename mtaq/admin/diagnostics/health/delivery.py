"""Find out from the latest delivery attempts why mail is stuck.

A deferred message counts as stuck until it leaves the queue, or until another attempt at its destination gets past the
stage that failed. The checks do not depend on mail volume.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import get_args

from mtaq.admin.diagnostics.finding import ERROR, WARNING
from mtaq.admin.diagnostics.health.observation import Observation
from mtaq.admin.diagnostics.health.outages import TOKEN_FIX
from mtaq.admin.diagnostics.health.problem import Problem, count_messages
from mtaq.admin.diagnostics.health.recent_mail import Attempt
from mtaq.model.outcome import State
from mtaq.protocols.reports.categories import RECIPIENT_CATEGORIES, categorize_reply
from mtaq.rules.types.route import LMTP_SITE_PREFIX, RouteRule, default_route

#: Fewer stuck messages may be due to one mistyped domain, so they matter only if nothing else is delivered.
MIN_MESSAGES = 5
#: On a busy relay, the very latest attempts often fail by chance, so an outage needs this long without a success.
MIN_SILENCE_S = 10.0
#: A retry may take this long before it appears in the history.
MAX_ATTEMPT_S = 600.0
MAX_SITES = 5
#: How long a series of permanent rejections is reported.
REJECTION_TTL_S = 3600.0

_RECIPIENT_NUMBER = re.compile(r"(?<=\.\w{26})\.\d+$")
_STAGE_ORDER = {state: position for position, state in enumerate(get_args(State))}
_CAUSES = {
    "dns": "dns", "bind": "bind", "connect": "connect", "handshake": "tls", "starttls": "tls", "intro": "greeting",
    "ehlo": "greeting", "auth": "auth", "mailfrom": "reply", "rcptto": "reply", "data": "reply", "message": "reply",
}  # fmt: skip
"""The cause of a deferral, by the stage at which the attempt ended. Other stages are local."""


def check_stuck_mail(observation: Observation) -> Iterator[Problem]:
    """Report deferred mail by cause: as one relay-wide problem if nothing is being delivered, else per site."""
    attempts = observation.mail.attempts
    last_success_at = max(
        (recent_attempt.at for recent_attempt in attempts if recent_attempt.outcome == "delivered"), default=0.0
    )
    first_tried_at = {
        _get_message_key(recent_attempt): recent_attempt.at
        for recent_attempt in attempts
        if recent_attempt.number == 1 and recent_attempt.outcome == "deferred"
    }
    attempts_by_cause: dict[str, list[Attempt]] = {}
    for attempt in _find_stuck_attempts(observation):
        attempts_by_cause.setdefault(_CAUSES.get(attempt.state, "local"), []).append(attempt)
    for cause, stuck_attempts in attempts_by_cause.items():
        # Mail that was already failing when other mail was delivered says nothing about the relay as a whole.
        new_attempts = [
            recent_attempt
            for recent_attempt in stuck_attempts
            if first_tried_at.get(_get_message_key(recent_attempt), 0.0) >= last_success_at
        ]
        if cause == "reply" and len(new_attempts) < MIN_MESSAGES:
            # One deferral is usually greylisting.
            new_attempts = [recent_attempt for recent_attempt in new_attempts if recent_attempt.number > 1]
        is_outage = (
            len(new_attempts) >= MIN_MESSAGES or cause == "auth" or _is_smarthost(observation, stuck_attempts[0].site)
        )
        if new_attempts and observation.now - last_success_at >= MIN_SILENCE_S:
            since = min(
                first_tried_at.get(_get_message_key(recent_attempt), recent_attempt.at)
                for recent_attempt in new_attempts
            )
            yield _build_problem(observation, f"stuck {cause}", cause, stuck_attempts, is_error=is_outage, since=since)
            continue
        attempts_by_site: dict[str, list[Attempt]] = {}
        for attempt in stuck_attempts:
            attempts_by_site.setdefault("" if cause in ("dns", "bind", "local") else attempt.site, []).append(attempt)
        for site, group in sorted(attempts_by_site.items(), key=lambda item: -len(item[1]))[:MAX_SITES]:
            if len(group) >= MIN_MESSAGES or cause == "auth":
                rule = f"destination {cause} {site}".strip()
                yield _build_problem(observation, rule, cause, group, is_error=cause == "auth")


def _get_message_key(attempt: Attempt) -> tuple[str, str]:
    return attempt.message_id, attempt.recipient.lower()


def _is_smarthost(observation: Observation, site: str) -> bool:
    routes = [rule for rule in observation.rules.get("routes", ()) if isinstance(rule, RouteRule)]
    routes.append(default_route(observation.settings.deliver))
    return any(address.host in site.split(",") for route in routes if not route.direct for address in route.addresses)


def _find_stuck_attempts(observation: Observation) -> list[Attempt]:
    """Return the last attempt of each stuck message, newest first."""
    stuck_attempts, seen_messages = [], set()
    furthest_stage: dict[str, int] = {}  # the furthest stage that later attempts reached, by site and by @domain
    for attempt in reversed(observation.mail.attempts):
        stage = len(_STAGE_ORDER) if attempt.outcome == "delivered" else _STAGE_ORDER.get(attempt.state, 0)
        destinations = [attempt.site] if attempt.site else []
        if attempt.state != "auth":  # another route may serve the same domain
            destinations.append(f"@{attempt.domain}")
        is_resolved = any(furthest_stage.get(attempt_destination, 0) > stage for attempt_destination in destinations)
        is_latest = _get_message_key(attempt) not in seen_messages
        if attempt.outcome == "deferred" and is_latest and not is_resolved and _is_queued(attempt, observation):
            stuck_attempts.append(attempt)
        seen_messages.add(_get_message_key(attempt))
        for destination in (attempt.site, f"@{attempt.domain}"):
            furthest_stage[destination] = max(furthest_stage.get(destination, 0), stage)
    return stuck_attempts


def _is_queued(attempt: Attempt, observation: Observation) -> bool:
    """Return whether a deferred message is still waiting; it may have been purged, or retried by another host."""
    if observation.now >= attempt.next_at:  # the broker does not count messages that a worker holds
        return observation.now < attempt.next_at + MAX_ATTEMPT_S
    return observation.queued != 0


def _build_problem(
    observation: Observation,
    rule: str,
    cause: str,
    stuck_attempts: Sequence[Attempt],
    *,
    is_error: bool,
    since: float | None = None,
) -> Problem:
    sites = {attempt.site for attempt in stuck_attempts}
    site = stuck_attempts[0].site if len(sites) == 1 else ""
    title, fix = _describe_cause(cause, observation, site, len(sites), affects_all_sites=since is not None)
    if cause == "auth" and "OAuth2 token" in stuck_attempts[0].reply:
        title, fix = "No OAuth2 token can be obtained", TOKEN_FIX
    elif _is_silent_smarthost(observation, stuck_attempts[0]):
        title = f"The smarthost {stuck_attempts[0].site.partition(',')[0]} sends no greeting"
        fix = (
            "If it expects implicit TLS, add its port to delivery-secure-port; `mtaq doctor` tests that. Then retry "
            "with `mtaq flush --all`."
        )
    count_text = f"{'At least ' if observation.mail.attempts_since else ''}{count_messages(len(stuck_attempts))}"
    waiting_text = "waiting" if since is None else "waiting, and nothing has been delivered since"
    return Problem(
        rule=rule, severity=ERROR if is_error else WARNING, title=title,
        text=f"{count_text} {waiting_text}. Last error: “{stuck_attempts[0].reply}”.", fix=fix,
        messages=len(stuck_attempts), since=since, site=site,
    )  # fmt: skip


def _is_silent_smarthost(observation: Observation, attempt: Attempt) -> bool:
    has_reply_code = attempt.reply[:3].isdecimal()
    return attempt.state == "intro" and not has_reply_code and _is_smarthost(observation, attempt.site)


def _describe_cause(
    cause: str, observation: Observation, site: str, site_count: int, *, affects_all_sites: bool
) -> tuple[str, str]:
    """Return the problem's title and its suggested fix."""
    options = observation.settings.deliver
    target = site.partition(",")[0].removeprefix("@") if site else f"{site_count} sites"
    retry_hint = "Then retry with `mtaq flush --all`."
    if cause == "dns":
        return "DNS lookups are failing", f"Check the DNS resolvers (dns-nameserver or /etc/resolv.conf). {retry_hint}"
    if cause == "bind":
        return (
            "The source IP is unusable",
            f"Check that this host has the IPs in smtp-default-ips and pools, or that their proxies work. {retry_hint}",
        )
    if cause == "auth":
        fix = f"Check smarthost-username and smarthost-password, or the route's credentials. {retry_hint}"
        return f"Authentication at {target} is failing", fix
    if cause == "connect":
        if site.startswith(LMTP_SITE_PREFIX):
            fix = "Check that the LMTP server is running, and that mtaq may connect to its port or socket."
        elif _is_smarthost(observation, site):
            fix = "Check the smarthost's name and port, and that no firewall blocks the connection."
        elif affects_all_sites:
            fix = (
                f"If outbound port {options.delivery_port} is blocked, open it in your firewall, ask your hosting "
                "provider to unblock it, or set smarthost."
            )
        else:
            fix = "Check whether the server is down, or a firewall blocks its port."
        return f"Cannot connect to {target}", f"{fix} {retry_hint}"
    if cause == "tls":
        return (
            f"TLS with {target} is failing",
            f"Check the server's certificate and the required TLS level. {retry_hint}",
        )
    if cause == "greeting":
        fix = "Check the reverse DNS of your source IP, and whether it is on a blocklist."
        return f"Connections to {target} are rejected", f"{fix} {retry_hint}"
    title = f"Mail to {target} is being deferred" if cause == "reply" else "Messages cannot be prepared for delivery"
    return title, "Read the full errors with `mtaq tail event:deferred`."


def check_rejections(observation: Observation) -> Iterator[Problem]:
    """Report a series of rejections that may concern our account or IP, for the whole relay or else for each site."""
    attempts = [attempt for attempt in observation.mail.attempts if observation.now - attempt.at <= REJECTION_TTL_S]
    if rejections := _find_rejection_series(attempts, observation.now):
        yield Problem(
            rule="failed", severity=WARNING, title="Messages are failing, and none has been delivered since",
            text=f"Last error: “{rejections[0].reply}”.", since=rejections[-1].at,
            fix="Read the errors with `mtaq tail event:failed`; `mtaq pause add --all` holds mail while you fix them.",
        )  # fmt: skip
        return
    attempts_by_site: dict[str, list[Attempt]] = {}
    for attempt in attempts:
        attempts_by_site.setdefault(attempt.site, []).append(attempt)
    series = filter(None, (_find_rejection_series(group, observation.now) for group in attempts_by_site.values()))
    for rejections in sorted(series, key=len, reverse=True)[:MAX_SITES]:
        site = rejections[0].site
        yield Problem(
            rule=f"failed {site}", severity=WARNING, site=site, since=rejections[-1].at,
            title=f"{site.partition(',')[0].removeprefix('@')} has rejected the last {len(rejections)} messages",
            text=f"Last error: “{rejections[0].reply}”.",
            fix="Read the errors with `mtaq tail event:failed`. If they concern your account, pause the route or site.",
        )  # fmt: skip


def _find_rejection_series(attempts: Sequence[Attempt], now: float) -> list[Attempt]:
    """Return the rejections since the last delivery, newest first and one per submission, if there are enough.

    Invalid recipients do not count, and neither do the bounces that the rejections cause.
    """
    rejections: dict[str, Attempt] = {}
    for attempt in reversed(attempts):
        if attempt.outcome == "delivered" and not attempt.is_bounce:
            break
        is_rejection = attempt.outcome == "failed" and attempt.state in _CAUSES and attempt.state != "dns"
        if is_rejection and not _blames_mailbox(attempt):
            submission = _RECIPIENT_NUMBER.sub("", attempt.message_id) or attempt.recipient
            rejections.setdefault(submission, attempt)
    series = list(rejections.values())
    return series if len(series) >= MIN_MESSAGES and now - series[-1].at >= MIN_SILENCE_S else []


def _blames_mailbox(attempt: Attempt) -> bool:
    """Return whether the status or text of a rejection says that the mailbox is unknown or full; its code cannot."""
    if attempt.scope != "recipient" or attempt.enhanced_code.startswith("5.7."):
        return False
    return categorize_reply(500, attempt.enhanced_code or None, attempt.reply) in (*RECIPIENT_CATEGORIES, "quota")
