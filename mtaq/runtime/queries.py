"""Forward control socket queries to the workers and merge their replies.

Workers that do not reply in time are omitted and listed in the response.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence
from typing import Any

from mtaq.runtime.worker_status import Worker

#: The supported values of a request's ``show`` field.
QUERY_TOPICS = ("sites", "connections")
REPLY_TIMEOUT_S = 5.0


class WorkerQueries:
    """Tracks the queries that are waiting for a worker's reply."""

    def __init__(self) -> None:
        self._query_ids = itertools.count(1)
        self._pending_replies: dict[tuple[str, int, int], asyncio.Future[list[dict[str, Any]]]] = {}

    async def query_all(self, request: dict[str, Any], workers: Sequence[Worker]) -> dict[str, Any]:
        """Query all mail workers and return their rows, each labelled with its process."""
        topic = request.get("show")
        if topic not in QUERY_TOPICS:
            return {"error": f"expected show to be one of {', '.join(QUERY_TOPICS)}"}
        query_id = next(self._query_ids)
        mail_workers = [worker for worker in workers if worker.control is not None and worker.handles_mail]
        replies = await asyncio.gather(*(self._query_worker(worker, topic, query_id) for worker in mail_workers))
        rows = [
            {**row, "process": f"{worker.role} {worker.number}"}
            for worker, worker_rows in zip(mail_workers, replies, strict=True)
            for row in worker_rows or ()
        ]
        unresponsive_workers = [
            f"{worker.role} {worker.number}"
            for worker, worker_rows in zip(mail_workers, replies, strict=True)
            if worker_rows is None
        ]
        return {"rows": rows, "silent": unresponsive_workers}

    async def _query_worker(self, worker: Worker, topic: str, query_id: int) -> list[dict[str, Any]] | None:
        assert worker.control is not None, "only connected workers are queried"
        key = (worker.role, worker.number, query_id)
        future: asyncio.Future[list[dict[str, Any]]] = asyncio.get_running_loop().create_future()
        self._pending_replies[key] = future
        worker.control.send(ask=topic, id=query_id)
        try:
            async with asyncio.timeout(REPLY_TIMEOUT_S):
                return await future
        except (TimeoutError, ConnectionError):
            return None
        finally:
            del self._pending_replies[key]

    def on_reply(self, worker: Worker, message: dict[str, Any]) -> None:
        """Complete the pending query that *message* replies to."""
        future = self._pending_replies.get((worker.role, worker.number, message["answer"]))
        if future is not None and not future.done():
            future.set_result(message["rows"])

    def on_worker_exit(self, worker: Worker) -> None:
        """Fail the pending queries of a worker that has exited."""
        for (role, number, _), future in self._pending_replies.items():
            if (role, number) == (worker.role, worker.number) and not future.done():
                future.set_exception(ConnectionError("the worker exited"))
