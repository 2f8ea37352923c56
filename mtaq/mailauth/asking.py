"""Run checks that need DNS lookups.

A check is a generator that yields batches of queries and receives the answers in the same order. It does no I/O, so it
can be tested with a dictionary. This module limits the number of queries; the caller enforces the timeout.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator, Sequence
from typing import TypeVar

from mtaq.model.dns import Ask, DnsAnswer, Question

T = TypeVar("T")

Steps = Generator[Sequence[Question], Sequence[DnsAnswer], T]
"""A check that yields DNS queries and finally returns a ``T``."""

#: More than any legitimate check needs: SPF at its limits makes about 110 queries (RFC 7208 §4.6.4).
MAX_QUESTIONS = 150


class TooManyQuestions(Exception):
    """A check exceeded its DNS query limit."""


async def answered(steps: Steps[T], ask: Ask, *, max_questions: int = MAX_QUESTIONS) -> T:
    """Run *steps* to completion and return its result, resolving each batch concurrently with *lookup*.

    Raises:
        DnsQueryLimitExceeded: The check made more than *max_queries* queries in total.
    """
    asked = 0
    try:
        questions = next(steps)
        while True:
            asked += len(questions)
            if asked > max_questions:
                raise TooManyQuestions(f"more than {max_questions} DNS queries")
            answers = [await ask(questions[0])] if len(questions) == 1 else await asyncio.gather(*map(ask, questions))
            questions = steps.send(answers)
    except StopIteration as end:
        result: T = end.value
        return result
    finally:
        steps.close()
