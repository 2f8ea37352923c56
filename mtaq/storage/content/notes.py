"""Write delivery notes (see ``mtaq.storage.content.lifetime``) to the message store in batches.

The copies for the recipients of one message arrive and finish together, and a call into the store's thread pool costs
more than the note that it writes.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import NamedTuple

from mtaq.model.errors import StoreError
from mtaq.storage.content.store import MessageStore


class NoteUpdate(NamedTuple):
    """The names of the notes to write, and of those to remove afterwards."""

    new: list[str]
    old: list[str]


class NoteWriter:
    """Applies the updates of one event loop iteration together.

    Store errors are ignored: only delivering can empty a full store, and loading the content logs an outage.
    """

    def __init__(self, store: MessageStore) -> None:
        self._store = store
        self._batch: list[NoteUpdate] = []
        self._task: asyncio.Task[None] | None = None

    async def update(self, update: NoteUpdate) -> None:
        """Return once *update* has been applied, or has failed."""
        if self._task is None or len(self._batch) >= self._store.backend.max_note_batch:
            self._batch = []
            self._task = asyncio.create_task(self._write_batch(self._batch))
        self._batch.append(update)
        await asyncio.shield(self._task)

    async def _write_batch(self, batch: list[NoteUpdate]) -> None:
        if batch is self._batch:
            self._task = None
        with contextlib.suppress(StoreError):
            await self._store.run(self._apply, batch)

    def _apply(self, batch: list[NoteUpdate]) -> None:
        backend = self._store.backend
        for new_names, old_names in batch:
            with contextlib.suppress(StoreError):
                if len(new_names) == len(old_names) == 1:
                    backend.rename_empty(old_names[0], new_names[0])
                    continue
                for name in new_names:
                    backend.touch(name)
                backend.delete(old_names)
