"""LRU cache of parsed DKIM private keys, indexed by a digest of their PEM.

Parsing takes 35 ms or more, so it runs in a thread and concurrent callers share the result. Invalid keys are cached
too.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import OrderedDict

from mtaq.mailauth.dkim_sign_key import SigningKey, UnusableKey, load_key

MOST_KEYS = 512
READ_AT_ONCE = 2


class KeyRing:
    """Parses each private key once and caches the most recently used ones."""

    def __init__(self) -> None:
        self._known: OrderedDict[bytes, asyncio.Task[SigningKey | UnusableKey]] = OrderedDict()
        self._turns = asyncio.Semaphore(READ_AT_ONCE)

    async def key(self, pem: str) -> SigningKey:
        """Return the key in *pem*.

        Raises:
            UnusableKey: The key is not valid for DKIM.
        """
        name = hashlib.sha256(pem.encode("utf-8", "replace")).digest()
        reading = self._known.get(name)
        if reading is None or (reading.done() and (reading.cancelled() or reading.exception() is not None)):
            reading = self._known[name] = asyncio.ensure_future(self._read(pem))
        self._known.move_to_end(name)
        if len(self._known) > MOST_KEYS:
            self._known.popitem(last=False)
        key = await asyncio.shield(reading)
        if isinstance(key, UnusableKey):
            raise UnusableKey(str(key))
        return key

    async def _read(self, pem: str) -> SigningKey | UnusableKey:
        async with self._turns:
            try:
                return await asyncio.to_thread(load_key, pem)
            except UnusableKey as error:
                return error
