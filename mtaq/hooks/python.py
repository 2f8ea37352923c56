"""``python://module:object`` hooks, imported into the worker at startup.

Coroutines run on the event loop, where blocking stalls every session. Other callables run in a thread and may block.
"""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from mtaq.config.hooks import PythonCode
from mtaq.hooks.code import CONTENT_POINTS, HOOK_POINTS, HookCode, Point, Said
from mtaq.hooks.objects import HookMessage, Recipient, Sender
from mtaq.hooks.threads import Threads, guarded
from mtaq.model.decision import Decision
from mtaq.model.errors import ConfigError

Function = Callable[[Any], Any]

_OBJECTS: dict[Point, Callable[[Mapping[str, Any]], Any]] = {
    "sender": Sender.of,
    "recipient": Recipient.of,
    "message": HookMessage.of,
    "pipeline": HookMessage.of,
}


class PythonHook(HookCode):
    """A hook implemented by a Python object."""

    def __init__(self, label: str, found: Any, functions: Mapping[Point, Function], *, threads: Threads) -> None:
        """Wrap *hook_object*; *functions* maps each point to its callable."""
        self.label = label
        self._threads = threads
        self._object = found
        self._functions = functions
        self.points = frozenset(self._functions)

    async def ask(self, point: Point, data: Mapping[str, Any]) -> Said:
        """Call the function for *point*, passing *data* as a hook object."""
        function = self._functions[point]
        handed = _OBJECTS[point](data)
        value = await self._call(partial(function, handed), is_async=_is_async(function))
        if point in CONTENT_POINTS and _leaves_it_at_that(value):
            value = handed  # apply in-place changes
        return Said("accept", value)

    async def close(self) -> None:
        """Call the object's own ``close``, if it has one."""
        close = getattr(self._object, "close", None)
        if callable(close):
            await self._call(close, is_async=_is_async(close))

    async def _call(self, function: Callable[[], Any], *, is_async: bool) -> Any:
        value = function() if is_async else await self._threads.run(function)
        return await guarded(value) if inspect.isawaitable(value) else value


def open_python(target: PythonCode, *, pipeline: bool, threads: Threads) -> HookCode:
    """Load a Python hook or aiosmtpd handler.

    Raises:
        ConfigError: The object cannot be imported or is not a valid hook.
    """
    found = load(target)
    functions = functions_of(found, pipeline=pipeline)
    if functions:
        return PythonHook(target.label, found, functions, threads=threads)
    if not pipeline and any(name.startswith("handle_") for name in dir(found)):
        from mtaq.hooks.handler import Handler  # importing aiosmtpd takes 70 ms

        return Handler(target.label, found)
    raise ConfigError(f"{target.label} is not callable and has no sender, recipient, message or handle_… method")


def load(target: PythonCode) -> Any:
    """Import the object, instantiating it if it is a class. Raises ``ConfigError`` on failure."""
    try:
        found: Any = importlib.import_module(target.module)
        for name in target.name.split("."):
            found = getattr(found, name)
        return found() if inspect.isclass(found) else found
    except (Exception, SystemExit) as error:  # user code can raise anything on import
        raise ConfigError(f"{target.label} cannot be loaded: {type(error).__name__}: {error}") from error


def functions_of(found: Any, *, pipeline: bool) -> dict[Point, Function]:
    """Map each point to the method of the same name, or to the object itself if it is a plain callable."""
    if pipeline:
        function = getattr(found, "message", found)
        return {"pipeline": function} if callable(function) else {}
    methods = {point: getattr(found, point, None) for point in HOOK_POINTS}
    known = {point: method for point, method in methods.items() if callable(method)}
    if known or not callable(found):
        return known
    return {point: partial(found, point) for point in HOOK_POINTS}


def _is_async(function: Any) -> bool:
    if isinstance(function, partial):
        function = function.func
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


def _leaves_it_at_that(value: Any) -> bool:
    """Return whether *value* accepts without supplying a replacement message."""
    if isinstance(value, Decision):
        return value.action == "accept" and value.message is None
    return value is None or value is True or (isinstance(value, dict) and value in ({}, {"action": "accept"}))
