"""Read the members, signatures and Google-style docstrings of Python objects."""

from __future__ import annotations

import ast
import contextlib
import inspect
import re
import sys
import textwrap
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Any, get_origin

_SECTION = re.compile(r"^(Args|Attributes|Raises|Returns):\n((?:(?:    .*)?\n)+)", re.MULTILINE)
_ENTRY = re.compile(r"^(\w+): (.*(?:\n .*)*)", re.MULTILINE)
#: Longer signatures get one line per parameter.
_MAX_SIGNATURE_CHARS = 88


@dataclass(frozen=True)
class Docstring:
    """A docstring's prose and its sections."""

    text: str
    args: dict[str, str] = field(default_factory=dict)
    attributes: dict[str, str] = field(default_factory=dict)
    raises: dict[str, str] = field(default_factory=dict)
    returns: str = ""


def parse_docstring(obj: object) -> Docstring:
    """Parse the object's own docstring. An inherited one does not count."""
    text = inspect.cleandoc(obj.__doc__ or "") + "\n"
    sections = {name: textwrap.dedent(body) for name, body in _SECTION.findall(text)}

    def read_entries(section: str) -> dict[str, str]:
        return {name: " ".join(value.split()) for name, value in _ENTRY.findall(sections.get(section, ""))}

    return Docstring(
        text=_SECTION.sub("", text).strip(),
        args=read_entries("Args"),
        attributes=read_entries("Attributes"),
        raises=read_entries("Raises"),
        returns=" ".join(sections.get("Returns", "").split()),
    )


@dataclass(frozen=True)
class Field:
    """A class or instance attribute. Its description is in the ``Attributes`` section of a class docstring."""

    annotation: str
    description: str


def find_members(cls: type, *, skip: Collection[type] = ()) -> dict[str, Any]:
    """Return the methods, properties and fields without a leading underscore, as mtaq's own classes define them.

    Args:
        skip: Base classes whose members, including the inherited ones, are left out unless *cls* overrides them.
    """
    skipped = {base for each in skip for base in each.__mro__}
    bases = [base for base in reversed(cls.__mro__) if base.__module__.startswith("mtaq.") and base not in skipped]
    descriptions = {name: text for base in bases for name, text in parse_docstring(base).attributes.items()}
    members: dict[str, Any] = {}
    for base in bases:
        for name, annotation in _find_fields(base).items():
            members[name] = Field(expand_aliases(annotation, base.__module__), descriptions.get(name, ""))
        for name, value in vars(base).items():
            if not hasattr(value, "__get__"):
                members.setdefault(name, Field(type(value).__name__, descriptions.get(name, "")))
            elif not isinstance(members.get(name), Field):  # slots and tuple fields are descriptors too
                members[name] = value
    return {name: member for name, member in members.items() if not name.startswith("_")}


@cache
def _find_fields(cls: type) -> dict[str, str]:
    """Return the annotations in the class body, and those of the arguments that ``__init__`` stores."""
    (definition,) = ast.parse(textwrap.dedent(inspect.getsource(cls))).body
    assert isinstance(definition, ast.ClassDef)
    fields = {}
    for node in definition.body:
        if isinstance(node, ast.AnnAssign):
            fields[ast.unparse(node.target)] = ast.unparse(node.annotation)
        elif isinstance(node, ast.FunctionDef) and node.name == "__init__":
            arguments = {each.arg: each.annotation for each in ast.walk(node.args) if isinstance(each, ast.arg)}
            for each in ast.walk(node):
                if isinstance(each, ast.Attribute) and isinstance(each.ctx, ast.Store):
                    annotation = arguments.get(each.attr)
                    fields.setdefault(each.attr, ast.unparse(annotation) if annotation else "")
    return fields


def expand_aliases(annotation: str, module: str) -> str:
    """Replace the type aliases in an annotation from *module*, which a reader could not look up."""
    namespace = vars(sys.modules[module])

    def expand(name: re.Match[str]) -> str:
        value = namespace.get(name[0])
        return name[0] if get_origin(value) is None else re.sub(r"(\w+\.)+(?=\w)", "", repr(value))

    return re.sub(r"\b[A-Z]\w*", expand, annotation).replace("'", '"')


def list_parameters(function: Callable[..., Any], hidden: Collection[str]) -> list[inspect.Parameter]:
    """Return the parameters that a caller passes, except the *hidden* ones."""
    parameters = inspect.signature(function).parameters.values()
    return [each for each in parameters if each.name not in ("self", "cls", *hidden)]


def format_signature(function: Callable[..., Any], hidden: Collection[str]) -> str:
    """Return the function's ``def`` line, with the values of its defaults."""
    parts: list[str] = []
    for parameter in list_parameters(function, hidden):
        if parameter.kind is parameter.KEYWORD_ONLY and not any(part.startswith("*") for part in parts):
            parts.append("*")
        stars: Mapping[object, str] = {parameter.VAR_POSITIONAL: "*", parameter.VAR_KEYWORD: "**"}
        part = stars.get(parameter.kind, "") + parameter.name
        if not parameter.annotation.startswith("Unpack["):
            part += f": {expand_aliases(parameter.annotation, function.__module__)}"
        if parameter.default is not parameter.empty:
            part += f" = {parameter.default!r}".replace("'", '"')
        parts.append(part)
    start = f"{'async def' if inspect.iscoroutinefunction(inspect.unwrap(function)) else 'def'} {function.__name__}("
    end = f") -> {expand_aliases(inspect.signature(function).return_annotation, function.__module__)}"
    if function.__code__.co_filename == contextlib.asynccontextmanager.__code__.co_filename:  # it has that decorator
        end = end.replace("AsyncIterator", "AsyncContextManager")
    line = start + ", ".join(parts) + end
    return (
        line if len(line) <= _MAX_SIGNATURE_CHARS else start + "".join(f"\n    {part}," for part in parts) + f"\n{end}"
    )
