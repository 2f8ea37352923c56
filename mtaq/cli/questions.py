"""Forward control socket queries to the workers and merge their replies.

Workers that do not reply in time are omitted and listed in the response.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from mtaq.cli.supervisor import Worker

#: The supported values of a request's ``show`` field.
KINDS = ("sites", "connections")
ANSWER_S = 5.0


class Questions:
    """Tracks the queries that are waiting for a worker's reply."""

    def __init__(self) -> None:
        self._numbers = itertools.count(1)
        self._open: dict[tuple[str, int, int], asyncio.Future[list[dict[str, Any]]]] = {}

    async def answer(self, question: dict[str, Any], workers: Sequence[Worker]) -> dict[str, Any]:
        """Query all mail workers and return their rows, each labelled with its process."""
        kind = question.get("show")
        if kind not in KINDS:
            return {"error": f"expected show to be one of {', '.join(KINDS)}"}
        number = next(self._numbers)
        asked = [worker for worker in workers if worker.control is not None and worker.carries_mail]
        answers = await asyncio.gather(*(self._ask(worker, kind, number) for worker in asked))
        rows = [
            {**row, "process": f"{worker.role} {worker.number}"}
            for worker, found in zip(asked, answers, strict=True)
            for row in found or ()
        ]
        silent = [
            f"{worker.role} {worker.number}" for worker, found in zip(asked, answers, strict=True) if found is None
        ]
        return {"rows": rows, "silent": silent}

    async def _ask(self, worker: Worker, kind: str, number: int) -> list[dict[str, Any]] | None:
        assert worker.control is not None, "only connected workers are queried"
        key = (worker.role, worker.number, number)
        future: asyncio.Future[list[dict[str, Any]]] = asyncio.get_running_loop().create_future()
        self._open[key] = future
        worker.control.send(ask=kind, id=number)
        try:
            async with asyncio.timeout(ANSWER_S):
                return await future
        except (TimeoutError, ConnectionError):
            return None
        finally:
            del self._open[key]

    def answered(self, worker: Worker, said: dict[str, Any]) -> None:
        """Complete the pending query that *message* replies to."""
        future = self._open.get((worker.role, worker.number, said["answer"]))
        if future is not None and not future.done():
            future.set_result(said["rows"])

    def gone(self, worker: Worker) -> None:
        """Fail the pending queries of a worker that has exited."""
        for (role, number, _), future in self._open.items():
            if (role, number) == (worker.role, worker.number) and not future.done():
                future.set_exception(ConnectionError("the worker exited"))
