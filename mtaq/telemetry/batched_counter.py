# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Batch per-message counter updates, since each metric update takes a lock and a system call."""

from __future__ import annotations

import asyncio

from prometheus_client import Counter


class BatchedCounter:
    """Accumulates increments and adds them to a Prometheus counter once per event loop iteration."""

    def __init__(self, counter: Counter) -> None:
        self._counter = counter
        self._pending_amount = 0

    def inc(self, amount: int = 1) -> None:
        """Increment by *amount*."""
        if not self._pending_amount:
            asyncio.get_running_loop().call_soon(self._flush)
        self._pending_amount += amount

    def _flush(self) -> None:
        amount, self._pending_amount = self._pending_amount, 0
        self._counter.inc(amount)
