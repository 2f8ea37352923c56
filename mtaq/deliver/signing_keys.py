"""LRU cache of parsed DKIM private keys, indexed by a digest of their PEM.

Parsing takes 35 ms or more, so it runs in a thread and concurrent callers share the result. Invalid keys are cached
too.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import OrderedDict

from mtaq.limits.lru import lru_put
from mtaq.protocols.mailauth.dkim_sign_key import SigningKey, UnusableKey, load_key

MAX_CACHED_KEYS = 512
MAX_CONCURRENT_PARSES = 2


class SigningKeyCache:
    """Parses each private key once and caches the most recently used ones."""

    def __init__(self) -> None:
        self._cache: OrderedDict[bytes, asyncio.Task[SigningKey | UnusableKey]] = OrderedDict()
        self._semaphore = asyncio.Semaphore(MAX_CONCURRENT_PARSES)

    async def get(self, pem: str) -> SigningKey:
        """Return the parsed form of a PEM private key, from the cache if possible.

        Raises:
            UnusableKey: The key is not valid for DKIM.
        """
        digest = hashlib.sha256(pem.encode("utf-8", "replace")).digest()
        task = self._cache.get(digest)
        if task is None or (task.done() and (task.cancelled() or task.exception() is not None)):
            task = asyncio.ensure_future(self._parse(pem))
        lru_put(self._cache, digest, task, max_size=MAX_CACHED_KEYS)
        key = await asyncio.shield(task)
        if isinstance(key, UnusableKey):
            raise UnusableKey(str(key))
        return key

    async def _parse(self, pem: str) -> SigningKey | UnusableKey:
        async with self._semaphore:
            try:
                return await asyncio.to_thread(load_key, pem)
            except UnusableKey as error:
                return error
