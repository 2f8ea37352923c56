"""Derive a list of health problems from the observed state of the relay. This module does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from mtaq.admin.diagnostics.certificates import CHAIN_FIX, EXPIRY_WARNING, describe_missing_issuer
from mtaq.admin.diagnostics.finding import ERROR, WARNING
from mtaq.admin.diagnostics.health import backlog, delivery, outages, scripts, source_ips
from mtaq.admin.diagnostics.health.observation import Observation
from mtaq.admin.diagnostics.health.problem import Problem, as_sentence
from mtaq.admin.diagnostics.health.resources import Disk

#: A large disk is nearly full when its free space is below both of these.
LOW_DISK_FRACTION, LOW_DISK_BYTES = 0.05, 2 * 10**9


def check_disks(observation: Observation) -> Iterator[Problem]:
    """Report disks that are nearly full."""
    for disk in observation.disks:
        free_bytes, reserve_bytes = disk.space
        if free_bytes < max(2 * reserve_bytes, min(disk.size_bytes * LOW_DISK_FRACTION, LOW_DISK_BYTES)):
            yield Problem(
                rule=f"disk {disk.key}", severity=ERROR if disk.space.is_low else WARNING,
                title="The disk is nearly full", text=f"{describe_disk(disk)}. Mail stops when it runs out.",
                fix=f"Free up space or enlarge the disk; `du -xh {disk.directory} | sort -h` shows what mtaq uses.",
            )  # fmt: skip


def describe_disk(disk: Disk) -> str:
    """Return the free space and the purpose of *disk*."""
    free_bytes = disk.space.free_bytes
    free_space_text = f"{free_bytes / 1e9:.1f} GB" if free_bytes >= 10**9 else f"{free_bytes / 1e6:.0f} MB"
    return f"{free_space_text} free for {disk.directory} ({disk.key})"


def check_store(observation: Observation) -> Iterator[Problem]:
    """Report a message store that is full, or that cannot be cleaned up."""
    state = observation.store_state
    if state.shortage or state.obstacle:
        effect = "Large messages get 452." if state.shortage else "Large messages will get 452 when it is full."
        yield Problem(
            rule="store full", severity=ERROR if state.shortage else WARNING,
            title="The message store is full" if state.shortage else "The message store is nearly full",
            text=" ".join(filter(None, [effect, as_sentence(state.shortage), as_sentence(state.obstacle)])),
            fix="`mtaq store sweep` says what the store keeps and why. Set or raise storage-max-size, or free up disk "
            "space.",
        )  # fmt: skip
    if state.sweep_error:
        yield Problem(
            rule="store sweep", severity=WARNING, title="The message store sweep is failing",
            text=f"Old content is not being deleted. {as_sentence(state.sweep_error)}",
            fix="Fix the cause and run `mtaq store sweep`, which also reads queues of any length.",
        )  # fmt: skip


def check_expiry(observation: Observation) -> Iterator[Problem]:
    """Report certificates and DKIM keys that expire within two weeks."""
    renewal_fix = "Renew it, for example with `certbot renew`."
    expiring_items = [
        (certificate.path, f"The certificate {certificate.path}", certificate.expires_at, renewal_fix)
        for certificate in observation.certificates
    ]
    expiring_items += [
        (f"DKIM key {key.id}", f"DKIM key {key.id}", key.expires_at, "Publish a new key; see `mtaq dkim --help`.")
        for key in observation.rules.get("dkim_keys", ())
        if key.expires_at is not None
    ]
    for subject, name, expires_at, fix in expiring_items:
        remaining_s = expires_at.timestamp() - observation.now
        if remaining_s < EXPIRY_WARNING.total_seconds():
            yield Problem(
                rule=f"end {subject}", severity=WARNING if remaining_s > 0 else ERROR,
                title=f"{name} {'expires' if remaining_s > 0 else 'expired'} on {expires_at:%Y-%m-%d}", fix=fix,
            )  # fmt: skip


def check_chains(observation: Observation) -> Iterator[Problem]:
    """Report missing intermediate certificates. A private CA may have none, so that is left to ``mtaq doctor``."""
    for certificate in observation.certificates:
        if certificate.missing_issuer and certificate.is_public:
            yield Problem(
                rule=f"chain {certificate.path}", severity=WARNING, title="A certificate chain is incomplete",
                text=f"{describe_missing_issuer(certificate)}.", fix=CHAIN_FIX,
            )  # fmt: skip


CHECKS: tuple[Callable[[Observation], Iterator[Problem]], ...] = (
    check_disks,
    outages.check_broker,
    outages.check_processes,
    outages.check_storage,
    check_store,
    outages.check_tokens,
    backlog.check_pauses,
    backlog.check_outbox,
    scripts.check_scripts,
    scripts.check_script_errors,
    source_ips.check_owners,
    delivery.check_stuck_mail,
    delivery.check_rejections,
    backlog.check_backoff,
    backlog.check_flood_throttles,
    backlog.check_dead_letters,
    backlog.check_unread_queues,
    check_expiry,
    check_chains,
    outages.check_recent_failures,
)
"""The health checks, ordered so that causes precede consequences: the first error is the dashboard's headline."""


def assess(observation: Observation) -> list[Problem]:
    """Return all problems, errors first."""
    problems = [problem for check in CHECKS for problem in check(observation)]
    if any(problem.check in ("route", "token") for problem in problems):  # these explain deferrals at AUTH
        problems = [
            detected_problem
            for detected_problem in problems
            if not detected_problem.rule.startswith(("stuck auth", "destination auth"))
        ]
    return sort_by_severity(problems)


def sort_by_severity(problems: Iterable[Problem]) -> list[Problem]:
    """Sort *problems* by severity, keeping their order otherwise."""
    return sorted(problems, key=lambda problem: problem.severity is not ERROR)
