"""Run checks that need DNS lookups.

A check is a generator that yields batches of queries and receives the answers in the same order. It does no I/O, so it
can be tested with a dictionary. This module limits the number of queries; the caller enforces the timeout.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator, Sequence
from typing import TypeVar

from mtaq.model.dns import DnsAnswer, DnsLookup, DnsQuery

T = TypeVar("T")

DnsSteps = Generator[Sequence[DnsQuery], Sequence[DnsAnswer], T]
"""A check that yields DNS queries and finally returns a ``T``."""

#: More than any legitimate check needs: SPF at its limits makes about 110 queries (RFC 7208 §4.6.4).
MAX_QUERIES = 150


class DnsQueryLimitExceeded(Exception):
    """A check exceeded its DNS query limit."""


async def run_dns_steps(steps: DnsSteps[T], lookup: DnsLookup, *, max_queries: int = MAX_QUERIES) -> T:
    """Run a check's generator and return its result, resolving each batch of DNS queries concurrently.

    Raises:
        DnsQueryLimitExceeded: The check made more than *max_queries* queries in total.
    """
    query_count = 0
    try:
        queries = next(steps)
        while True:
            query_count += len(queries)
            if query_count > max_queries:
                raise DnsQueryLimitExceeded(f"the checks exceeded the limit of {max_queries} DNS queries")
            answers = [await lookup(queries[0])] if len(queries) == 1 else await asyncio.gather(*map(lookup, queries))
            queries = steps.send(answers)
    except StopIteration as stop:
        result: T = stop.value
        return result
    finally:
        steps.close()
