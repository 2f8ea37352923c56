"""Fake authentication backends."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from mtaq.model.login import AuthVerdict


@dataclass
class Scripted:
    """A backend that returns or raises *answer*, or hangs if it is ``None``."""

    answer: AuthVerdict | Exception | None
    name: str = "scripted://"
    max_concurrency: int = 10
    asked: list[tuple[str, str, str]] = field(default_factory=list)
    now_asked: int = 0
    most_asked: int = 0
    closed: bool = False

    async def check(self, user: str, password: str, client_ip: str) -> AuthVerdict:
        """Record the call and give the scripted answer."""
        self.asked.append((user, password, client_ip))
        self.now_asked += 1
        self.most_asked = max(self.most_asked, self.now_asked)
        try:
            await asyncio.sleep(0)
            if self.answer is None:
                await asyncio.Event().wait()
            if isinstance(self.answer, Exception):
                raise self.answer
            assert self.answer is not None
            return self.answer
        finally:
            self.now_asked -= 1

    async def close(self) -> None:
        """Record that the backend was closed."""
        self.closed = True
