# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Counting for each message: a metric takes a lock and a system call, so it is written once for many."""

from __future__ import annotations

import asyncio

from prometheus_client import Counter


class TurnCounter:
    """Adds to *counter* what was counted in one turn of the event loop, at the beginning of the next."""

    def __init__(self, counter: Counter) -> None:
        self._counter = counter
        self._amount = 0

    def inc(self, amount: int = 1) -> None:
        """Count *amount* more."""
        if not self._amount:
            asyncio.get_running_loop().call_soon(self._write)
        self._amount += amount

    def _write(self) -> None:
        amount, self._amount = self._amount, 0
        self._counter.inc(amount)
