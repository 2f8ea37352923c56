"""Import a script file, and check that its ``handle`` function can be called."""

from __future__ import annotations

import ast
import difflib
import inspect
import sys
import traceback
from collections.abc import Callable
from importlib.machinery import SourceFileLoader
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Any

from mtaq.model.errors import MtaqError

Handler = Callable[..., Any]

#: Not the file's own name, which may be that of a module that mtaq uses, such as ``email``.
MODULE_NAME = "mtaq_script"

_EXAMPLE = "def handle(message):"


class UnusableScript(MtaqError):
    """The script cannot be loaded, or its ``handle`` function is unusable."""


def load_handler(path: Path) -> Handler:
    """Execute the script at *path*, and return its ``handle`` function.

    Raises:
        OSError: The file cannot be read.
        UnusableScript: It is not a usable script.
    """
    source = path.read_bytes()
    try:
        tree = ast.parse(source, str(path))
        code = compile(tree, str(path), "exec", dont_inherit=True)
    except (SyntaxError, ValueError) as error:
        raise UnusableScript(
            f"cannot load {path}:\n{''.join(traceback.format_exception_only(error)).rstrip()}"
        ) from None
    if _consumes_queue(tree):  # executing it could start its loop
        raise UnusableScript(f"{path} has its own consume loop; run it with: python {path}")
    # Last, so that a neighbour called queue.py or html.py cannot replace a module that mtaq imports later.
    if (directory := str(path.resolve().parent)) not in sys.path:
        sys.path.append(directory)
    # Python 3.15 warns when it formats a traceback from a module without a loader.
    location = str(path.absolute())
    spec = spec_from_file_location(MODULE_NAME, location, loader=SourceFileLoader(MODULE_NAME, location))
    assert spec is not None
    module = sys.modules[MODULE_NAME] = module_from_spec(spec)
    try:
        exec(code, vars(module))  # noqa: S102 - the operator's own script
    except BaseException as error:  # the top level of the script, which may even call sys.exit
        raise UnusableScript(f"cannot load {path}:\n{format_traceback(error)}") from None
    if not hasattr(module, "handle"):
        functions = [name for name, value in vars(module).items() if inspect.isfunction(value)]
        hint = "".join(f"; is {name} misspelt?" for name in difflib.get_close_matches("handle", functions, n=1))
        raise UnusableScript(f"{path} has no function called handle; expected `{_EXAMPLE}`{hint}")
    handler: Handler = module.handle
    check_handler(handler)
    return handler


def check_handler(handler: object) -> None:
    """Raise ``UnusableScript`` unless *handler* is a plain or async function that takes one message."""
    if not callable(handler) or inspect.isclass(handler):
        raise UnusableScript(f"handle must be a function; expected `{_EXAMPLE}`")
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise UnusableScript("handle must not contain `yield`, because calling a generator does not run its code")
    try:
        inspect.signature(handler, follow_wrapped=False).bind(None)
    except TypeError as error:
        raise UnusableScript(f"handle must take exactly one argument, as in `{_EXAMPLE}` ({error})") from None
    except ValueError:  # a built-in function without a signature
        pass


def is_async(handler: Handler) -> bool:
    """Return whether *handler* is an ``async`` function, or an object whose ``__call__`` is."""
    return inspect.iscoroutinefunction(handler) or inspect.iscoroutinefunction(type(handler).__call__)


def format_traceback(error: BaseException) -> str:
    """Format *error* without the frames of this package that called the script."""
    frame = error.__traceback__
    while frame is not None and frame.tb_frame.f_globals.get("__package__") == __package__:
        frame = frame.tb_next
    return "".join(traceback.format_exception(type(error), error, frame)).rstrip()


def _consumes_queue(tree: ast.Module) -> bool:
    """Return whether a script imports ``connect`` or the client as a whole, and calls ``consume`` or ``results``."""
    imported_names, called_methods = set[str](), set[str]()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            imported_names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            imported_names.update(f"{node.module}.{alias.name}" for alias in node.names)
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
            called_methods.add(node.func.attr)
    client_names = {module + name for module in ("mtaq.client", "mtaq.client.sync") for name in ("", ".connect", ".*")}
    return bool(imported_names & client_names and called_methods & {"consume", "results"})
