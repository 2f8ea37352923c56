"""Combines concurrent requests into one database statement, so that a busy process needs few round trips."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Generic, TypeVar

from mtaq.storage.postgresql.database import DatabaseUnavailable

Request = TypeVar("Request")
Result = TypeVar("Result")

MAX_BATCH_SIZE = 500


class Batcher(Generic[Request, Result]):
    """Runs one batch at a time. The next batch accumulates meanwhile, so a lone request is not delayed.

    Args:
        execute: Returns one result for each request, in order.
        timeout_s: The maximum wait for a caller. A batch that has started still runs to completion.
    """

    def __init__(self, execute: Callable[[list[Request]], Awaitable[Sequence[Result]]], *, timeout_s: float) -> None:
        self._execute = execute
        self._timeout_s = timeout_s
        self._pending: list[tuple[Request, asyncio.Future[Result]]] = []
        self._task: asyncio.Task[None] | None = None

    async def submit(self, request: Request) -> Result:
        """Add a request to the next batch and wait for its result.

        Raises:
            DatabaseUnavailable: The batch failed or timed out; it may still take effect.
        """
        future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self._pending.append((request, future))
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run())
        try:
            async with asyncio.timeout(self._timeout_s):
                return await future
        except TimeoutError:
            raise DatabaseUnavailable(f"the database did not respond within {self._timeout_s:g} s") from None

    async def _run(self) -> None:
        while self._pending:
            batch = [(request, future) for request, future in self._pending[:MAX_BATCH_SIZE] if not future.done()]
            del self._pending[:MAX_BATCH_SIZE]
            try:
                results = await self._execute([request for request, _ in batch]) if batch else []
                for (_, future), result in zip(batch, results, strict=True):
                    if not future.done():
                        future.set_result(result)
            except Exception as error:  # top-level handler: the callers get the error
                for _, future in batch:
                    if not future.done():
                        future.set_exception(error)
