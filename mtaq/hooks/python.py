"""``python://module:object`` hooks, imported into the worker at startup.

Coroutines run on the event loop, where blocking stalls every session. Other callables run in a thread and may block.
"""

from __future__ import annotations

import importlib
import inspect
import os
import sys
from collections.abc import Callable, Mapping
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, module_from_spec
from types import ModuleType
from typing import Any

from mtaq.config.hooks import PythonTarget
from mtaq.hooks.code import CONTENT_POINTS, HOOK_POINTS, HookBackend, HookPoint, HookResponse
from mtaq.hooks.objects import HookMessage, Recipient, Sender
from mtaq.hooks.threads import HookThreadPool, run_isolated
from mtaq.model.decision import Decision
from mtaq.model.errors import ConfigError

HookFunction = Callable[[Any], Any]

#: The parent of the hooks in the working directory that have the name of an installed module.
_LOCAL_PACKAGE = "_mtaq_local_hooks"

_ARGUMENT_FACTORIES: dict[HookPoint, Callable[[Mapping[str, Any]], Any]] = {
    "sender": Sender.of,
    "recipient": Recipient.of,
    "message": HookMessage.of,
    "pipeline": HookMessage.of,
}


class PythonHook(HookBackend):
    """A hook implemented by a Python object."""

    def __init__(
        self, label: str, hook_object: Any, functions: Mapping[HookPoint, HookFunction], *, threads: HookThreadPool
    ) -> None:
        """Wrap a Python object as a hook; *functions* maps each hook point to its callable."""
        self.label = label
        self._threads = threads
        self._object = hook_object
        self._functions = functions
        self.points = frozenset(self._functions)

    async def call(self, point: HookPoint, data: Mapping[str, Any]) -> HookResponse:
        """Call the function for this hook point, passing the JSON data as an object such as ``Sender``."""
        function = self._functions[point]
        argument = _ARGUMENT_FACTORIES[point](data)
        value = await self._invoke(partial(function, argument), is_async=_is_async(function))
        if point in CONTENT_POINTS and _is_plain_accept(value):
            value = argument  # apply in-place changes
        return HookResponse("accept", value)

    async def close(self) -> None:
        """Call the object's own ``close``, if it has one."""
        close = getattr(self._object, "close", None)
        if callable(close):
            await self._invoke(close, is_async=_is_async(close))

    async def _invoke(self, function: Callable[[], Any], *, is_async: bool) -> Any:
        value = function() if is_async else await self._threads.run(function)
        return await run_isolated(value) if inspect.isawaitable(value) else value


def load_python_hook(target: PythonTarget, *, pipeline: bool, threads: HookThreadPool) -> HookBackend:
    """Load a Python hook or aiosmtpd handler.

    Raises:
        ConfigError: The object cannot be imported or is not a valid hook.
    """
    hook_object = import_object(target)
    functions = find_hook_functions(hook_object, pipeline=pipeline)
    if functions:
        return PythonHook(target.label, hook_object, functions, threads=threads)
    if not pipeline and any(name.startswith("handle_") for name in dir(hook_object)):
        from mtaq.hooks.handler import AiosmtpdHandler  # importing aiosmtpd takes 70 ms

        return AiosmtpdHandler(target.label, hook_object)
    raise ConfigError(f"{target.label} is not callable and has no sender(), recipient(), message() or handle_* method")


def import_object(target: PythonTarget) -> Any:
    """Import the object, instantiating it if it is a class. Raises ``ConfigError`` on failure."""
    try:
        hook_object: Any = _import_hook_module(target.module)
        for name in target.name.split("."):
            hook_object = getattr(hook_object, name)
        return hook_object() if inspect.isclass(hook_object) else hook_object
    except (Exception, SystemExit) as error:  # user code can raise anything on import
        raise ConfigError(f"{target.label} cannot be loaded: {type(error).__name__}: {error}") from error


def _import_hook_module(name: str) -> ModuleType:
    """Import a hook, which may be in the working directory. No file there takes the place of an installed module."""
    try:
        directory = os.getcwd()
    except OSError:  # it was deleted
        return importlib.import_module(name)
    top_name = name.partition(".")[0]
    if top_name == "mtaq" or os.environ.get("PYTHONSAFEPATH"):
        return importlib.import_module(name)
    if directory not in sys.path:
        sys.path.append(directory)  # for good, because a hook may import its neighbours when it is called
    local, found = PathFinder.find_spec(top_name, [directory]), find_spec(top_name)
    if not (local and local.origin and found) or os.path.realpath(local.origin) == os.path.realpath(found.origin or ""):
        return importlib.import_module(name)
    package = ModuleSpec(_LOCAL_PACKAGE, None)
    package.submodule_search_locations = [directory]
    sys.modules.setdefault(_LOCAL_PACKAGE, module_from_spec(package))
    return importlib.import_module(f"{_LOCAL_PACKAGE}.{name}")


def find_hook_functions(hook_object: Any, *, pipeline: bool) -> dict[HookPoint, HookFunction]:
    """Map each hook point to the method of the same name, or to the object itself if it is a plain callable."""
    if pipeline:
        function = getattr(hook_object, "message", hook_object)
        return {"pipeline": function} if callable(function) else {}
    methods = {point: getattr(hook_object, point, None) for point in HOOK_POINTS}
    stage_methods = {point: method for point, method in methods.items() if callable(method)}
    if stage_methods or not callable(hook_object):
        return stage_methods
    return {point: partial(hook_object, point) for point in HOOK_POINTS}


def _is_async(function: Any) -> bool:
    if isinstance(function, partial):
        function = function.func
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


def _is_plain_accept(value: Any) -> bool:
    """Return whether *value* accepts without supplying a replacement message."""
    if isinstance(value, Decision):
        return value.action == "accept" and value.message is None
    return value is None or value is True or (isinstance(value, dict) and value in ({}, {"action": "accept"}))
