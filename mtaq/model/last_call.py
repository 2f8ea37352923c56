# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Share work on a message's content among its recipients, whose copies arrive one after another."""

from __future__ import annotations

from collections.abc import Callable, Sized
from typing import Final, Generic, TypeVar

Content = TypeVar("Content", bound=Sized)
Result = TypeVar("Result")

#: Longer content is not kept, so that an idle process holds little of it.
MAX_KEPT_LENGTH: Final = 1 << 20


class LastCall(Generic[Content, Result]):
    """Wraps a pure function, and repeats its last result if the next argument is equal. Thread-safe.

    Unlike ``lru_cache``, it does not hash the content. Different messages differ in their length or their first
    header, so a miss costs almost nothing. Callers must not modify the result.
    """

    def __init__(self, function: Callable[[Content], Result]) -> None:
        self._function = function
        self._last: tuple[Content, Result] | None = None

    def call(self, content: Content) -> Result:
        """Return the function's result for *content*."""
        last = self._last
        if last is not None and last[0] == content:
            return last[1]
        result = self._function(content)
        self._last = (content, result) if len(content) <= MAX_KEPT_LENGTH else None
        return result
