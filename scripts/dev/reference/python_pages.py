"""Render the Python reference in ``docs/reference/`` from signatures and docstrings."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from mtaq import client
from mtaq.client import sync
from reference.docstrings import Docstring, Field, expand_aliases, find_members, format_signature, parse_docstring
from reference.python_api import INTERNAL, INTERNAL_PARAMETERS, PAGES, Page

_ASYNCIO_ONLY = "Not in `mtaq.client.sync`."


def list_public_members(cls: type) -> dict[str, Any]:
    """Return the documented members of a class, without those that it inherits from another documented class."""
    documented = [each for page in PAGES.values() for each in page.objects.values()]
    members = find_members(cls, skip=[base for base in cls.__mro__[1:] if base in documented])
    return {name: member for name, member in members.items() if name not in INTERNAL.get(cls, ())}


def get_function(member: Any) -> Callable[..., Any] | None:
    """Return the function of a method; ``None`` for a property or field."""
    function = getattr(member, "__func__", member)
    return function if inspect.isfunction(function) else None


def render_python_page(file_name: str) -> str:
    """Return one of ``PAGES`` as Markdown."""
    page = PAGES[file_name]
    blocks = [page.introduction.strip()]
    exceptions = {}
    for name, obj in page.objects.items():
        if not inspect.isclass(obj):
            blocks += [f"## `{name}`", *_render_function(page, obj)]
        elif issubclass(obj, Exception):
            exceptions[name] = obj
        else:
            blocks += [f"## `{name}`", *_render_class(page, name, obj)]
    if exceptions:
        blocks.append("## Exceptions")
    for name, cls in exceptions.items():
        blocks += [f"### `{name}`", *_render_class(page, name, cls)]
    return "\n\n".join(filter(None, blocks)) + "\n"


def _render_class(page: Page, name: str, cls: type) -> Iterator[str]:
    members = list_public_members(cls)
    yield _to_markdown(page, parse_docstring(cls).text, name)
    if issubclass(cls, Exception):
        yield _to_markdown(page, f"A subclass of ``{cls.__mro__[1].__name__}``.")
    sync_class = getattr(sync, name, cls) if page.module is client else cls
    if page.module is client and name in client.__all__ and name not in sync.__all__:
        yield _ASYNCIO_ONLY
    rows = [
        (
            f"`{field_name}`",
            _to_markdown(page, f"``{_rename_types(page, field.annotation)}``"),
            _to_markdown(page, field.description),
        )
        for field_name, field in members.items()
        if isinstance(field, Field)
    ]
    yield _render_table(("Attribute", "Type", "Description"), rows)
    others = {each: member for each, member in sorted(members.items()) if not isinstance(member, Field)}
    for member_name, member in sorted(others.items(), key=lambda item: get_function(item[1]) is not None):
        yield f"### `{name}.{member_name}`"
        if function := get_function(member):
            yield from _render_function(page, function, name, is_class_method=isinstance(member, classmethod))
        else:
            yield from _render_property(page, member_name, member, name)
        if member_name not in find_members(sync_class):
            yield _ASYNCIO_ONLY


def _render_function(
    page: Page, function: Callable[..., Any], owner: str = "", *, is_class_method: bool = False
) -> Iterator[str]:
    signature = _rename_types(page, format_signature(function, INTERNAL_PARAMETERS))
    decorator = "@classmethod\n" if is_class_method else ""
    yield f"```python\n{decorator}{signature}\n```"
    yield from _render_docstring(page, parse_docstring(function), owner)


def _render_property(page: Page, name: str, member: Any, owner: str) -> Iterator[str]:
    getter = member.fget if isinstance(member, property) else member._getter
    annotation = _rename_types(page, expand_aliases(getter.__annotations__["return"], getter.__module__))
    access = "assignable" if getattr(member, "fset", None) else "read-only"
    yield f"```python\n{name}: {annotation}  # {access}\n```"
    yield from _render_docstring(page, parse_docstring(member), owner)


def _render_docstring(page: Page, docstring: Docstring, owner: str) -> Iterator[str]:
    yield _to_markdown(page, docstring.text, owner)
    arguments = {name: text for name, text in docstring.args.items() if name not in INTERNAL_PARAMETERS}
    rows = [(f"`{name}`", _to_markdown(page, text, owner)) for name, text in arguments.items()]
    yield _render_table(("Argument", "Description"), rows)
    if docstring.returns:
        yield f"**Returns:** {_to_markdown(page, docstring.returns, owner)}"
    rows = [
        (_to_markdown(page, f"``{name}``"), _to_markdown(page, text, owner)) for name, text in docstring.raises.items()
    ]
    yield _render_table(("Raises", "When"), rows)


def _render_table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = ["| " + " | ".join(cell.replace("|", "\\|") for cell in row) + " |" for row in (headings, *rows)]
    return "\n".join([lines[0], "|---" * len(headings) + "|", *lines[1:]]) if rows else ""


def _rename_types(page: Page, code: str) -> str:
    """Use the names that the module exports, such as ``Client`` for ``HookClient``."""
    names = {obj.__name__: name for name, obj in page.objects.items()}
    return re.sub(r"\b[A-Z]\w+", lambda word: names.get(word[0], word[0]), code)


def _to_markdown(page: Page, text: str, owner: str = "") -> str:
    """Convert docstring markup, and link the names that the page documents. *owner* is the current class, if any."""

    def convert(match: re.Match[str]) -> str:
        code = match["code"] or match["argument"]
        target = _find_heading(page.objects, code, owner) if match["code"] else None
        return f"`{code}`" if target in (None, owner) else f"[`{code}`](#{str(target).lower().replace('.', '')})"

    return re.sub(r"``(?P<code>.+?)``|\*(?P<argument>\w+)\*", convert, text)


def _find_heading(objects: Mapping[str, Any], code: str, owner: str) -> str | None:
    """Return the heading that *code* refers to. A property needs its class, because JSON has properties too."""
    class_name, _, name = code.rpartition(".")
    if inspect.isclass(cls := objects.get(class_name or owner)):
        member = list_public_members(cls).get(name)
        if get_function(member) or (class_name and member and not isinstance(member, Field)):
            return f"{class_name or owner}.{name}"
    return code if code in objects else None
