# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Collect jobs that can share a transaction.

A job can attach itself to an identical job that has not started yet, becoming a *follower* of that *leader*. Only
leaders enter a ready queue. The copies of one submission reach a worker one by one, so a leader that is known to have
copies first *lingers* while they arrive. A lone message never lingers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from dataclasses import dataclass

from mtaq.deliver.combine import can_combine, fingerprint
from mtaq.deliver.scheduler.ready import Job, JobResult, ReadyQueue

#: A leader lingers until no copy has arrived for this long: the minimum, plus the time to pass one through the queues.
MIN_GAP_S, MAX_GAP_S = 0.1, 1.0
GAP_BYTES_PER_S = 500_000
MAX_LINGER_S = 5.0
#: Messages that a script created may not say that they have copies. From this size, a repeat is taken as evidence.
MIN_REPEAT_BYTES = 50_000


@dataclass(slots=True)
class _LingerState:
    queue: ReadyQueue
    timer: asyncio.TimerHandle
    joined_at: float


class Combiner:
    """Groups the identical jobs of one process so that they share a transaction.

    Args:
        admit: Called with a leader that has finished lingering.
        max_lingering: How many messages may linger, so that the prefetch window keeps room for other mail.
    """

    def __init__(self, *, admit: Callable[[ReadyQueue, Job], None], max_lingering: int) -> None:
        self._admit = admit
        self._max_lingering = max_lingering
        self._loop = asyncio.get_running_loop()
        self._lingering: dict[Job, _LingerState] = {}  # oldest first
        self._lingering_count = 0

    def collect(self, queue: ReadyQueue, job: Job, max_recipients: int) -> bool:
        """Attach *job* to an identical job, or hold it briefly while its copies arrive.

        Returns false if neither applies, in which case the caller should admit it to *queue* now.
        """
        key = job.fingerprint = fingerprint(job.transaction, across_domains=queue.route.is_smarthost)
        if key is None:
            return False
        leader = queue.leaders.get(key)
        if leader is not None and self._can_follow(queue, leader, job, max_recipients):
            self._follow_leader(queue, leader, job, max_recipients)
            return True
        queue.leaders[key] = job
        is_repeat = _record_and_check_repeat(queue, job, key)
        if job.urgent or (job.transaction.copies == 1 and not is_repeat):
            return False
        timer = self._loop.call_later(_max_arrival_gap_s(job), self._on_timer, job)
        self._lingering[job] = _LingerState(queue, timer, job.queued_at)
        queue.lingering += 1
        self._increment_lingering_count()
        return True

    def fail_lingering(self, failure: JobResult | Exception) -> None:
        """Fail all jobs that are still waiting for identical messages, with the given result or error."""
        for leader in list(self._lingering):
            leader.resolve(failure)
            self._release(leader)

    def _can_follow(self, queue: ReadyQueue, leader: Job, job: Job, max_recipients: int) -> bool:
        return (
            not (leader.is_sealed or leader.future.done())
            and leader.urgent == job.urgent
            and leader.recipient_count < max_recipients
            and (leader in self._lingering or queue.has_room_for_follower)
            and can_combine(job.transaction, [member.transaction for member in leader.members])
        )

    def _follow_leader(self, queue: ReadyQueue, leader: Job, job: Job, max_recipients: int) -> None:
        linger_state = self._lingering.get(leader)
        if linger_state is None:
            queue.jobs.add_follower(leader, job)
            return
        leader.followers.append(job)
        linger_state.joined_at = job.queued_at
        self._increment_lingering_count()
        if leader in self._lingering and leader.recipient_count in (max_recipients, job.transaction.copies):
            self._release(leader)

    def _increment_lingering_count(self) -> None:
        self._lingering_count += 1
        if self._lingering_count > self._max_lingering:
            self._release(next(iter(self._lingering)))

    def _on_timer(self, leader: Job) -> None:
        linger_state = self._lingering[leader]
        wait_s = (
            min(linger_state.joined_at + _max_arrival_gap_s(leader), leader.queued_at + MAX_LINGER_S)
            - self._loop.time()
        )
        if wait_s > 0.001:  # the resolution of the event loop's timers
            linger_state.timer = self._loop.call_later(wait_s, self._on_timer, leader)
        else:
            self._release(leader)

    def _release(self, leader: Job) -> None:
        linger_state = self._lingering.pop(leader)
        linger_state.timer.cancel()
        linger_state.queue.lingering -= 1
        self._lingering_count -= leader.recipient_count
        self._admit(linger_state.queue, leader)


def _max_arrival_gap_s(job: Job) -> float:
    return min(MIN_GAP_S + job.size_bytes / GAP_BYTES_PER_S, MAX_GAP_S)


def _record_and_check_repeat(queue: ReadyQueue, job: Job, key: Hashable) -> bool:
    """Return whether *job* has the same fingerprint as the queue's previous large message and closely follows it.

    A large *job* is also recorded for the next comparison.
    """
    if job.size_bytes < MIN_REPEAT_BYTES:
        return False
    previous_key, previous_at = queue.last_large_message
    queue.last_large_message = key, job.queued_at
    return key == previous_key and job.queued_at - previous_at < _max_arrival_gap_s(job)
