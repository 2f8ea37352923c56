"""Read whether the message store has room and is being cleaned up. The store itself records this, for all hosts."""

from __future__ import annotations

from typing import NamedTuple

from mtaq.config.storage import StorageOptions
from mtaq.storage import catalogue
from mtaq.storage.content.space import StoreUsage, read_state_file
from mtaq.storage.content.store import MessageStore

_MAX_PROBE_BYTES = 1 << 20


class StoreState(NamedTuple):
    """The store's problems; each is empty if there is none.

    Attributes:
        shortage: Why a message over ``storage-threshold`` does not fit.
        obstacle: Why early deletion cannot make enough room.
        sweep_error: Why the last sweep failed.
    """

    shortage: str = ""
    obstacle: str = ""
    sweep_error: str = ""


def read_store_state(store: MessageStore, options: StorageOptions) -> StoreState:
    """Return the state of *store*. Blocks."""
    if store.guard is None or options.storage_policy == "none":
        return StoreState()
    return StoreState(
        store.guard.describe_shortage(min(options.storage_threshold, _MAX_PROBE_BYTES)),
        "" if options.storage_max_size is None else StoreUsage.read(store.backend).obstacle,
        read_state_file(store.backend, catalogue.STORE_SWEEP_ERROR).decode(errors="replace"),
    )
