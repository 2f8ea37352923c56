"""Adapts a third-party check that calls a DNS lookup function into a generator that yields its queries.

The check runs until it makes an unanswered query, is aborted by an exception, and is restarted once the answer is
known. This needs no blocking and no thread, but the check runs again for each query, so it must be deterministic and
free of side effects. A check that catches the exception does no harm, because the result of that run is discarded.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from mtaq.model.dns import DnsAnswer, DnsQuery
from mtaq.protocols.mailauth.lookup import DnsSteps

T = TypeVar("T")

LookUp = Callable[[DnsQuery], DnsAnswer]
"""Returns a known answer, or aborts the check with ``Unanswered``."""


class Unanswered(BaseException):
    """Aborts the check. It is not an ``Exception``, so that libraries' handlers don't catch it."""


def run_with_replay(check: Callable[[LookUp], T]) -> DnsSteps[T]:
    """Run *check* with all its queries answered, and pass on its result or exception.

    Args:
        check: Called with the lookup function. If a library accepts one only through a module variable, *check* must
            set that variable, and restore it before returning or raising.
    """
    answers: dict[DnsQuery, DnsAnswer] = {}
    while True:
        run = _Run(answers)
        try:
            result = check(run.look_up)
        except BaseException:
            if run.missing is None:
                raise
        else:
            if run.missing is None:
                return result
        (answers[run.missing],) = yield (run.missing,)


class _Run:
    """One run of the check, up to its first unanswered query."""

    def __init__(self, answers: dict[DnsQuery, DnsAnswer]) -> None:
        self._known = answers
        self.missing: DnsQuery | None = None

    def look_up(self, query: DnsQuery) -> DnsAnswer:
        query = DnsQuery(query.name.lower().rstrip("."), query.record_type)
        answer = self._known.get(query)
        if answer is not None and self.missing is None:
            return answer
        if self.missing is None:
            self.missing = query
        raise Unanswered
