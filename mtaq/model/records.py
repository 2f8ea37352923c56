"""``dataclasses.replace`` for the per-message path, where the original would take a tenth of the CPU time."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import fields
from functools import cache
from operator import attrgetter
from typing import TYPE_CHECKING, Any

__all__ = ["replace"]


@cache
def _get_field_reader(cls: Any) -> tuple[tuple[str, ...], Callable[[Any], tuple[Any, ...]]]:
    names = tuple(field.name for field in fields(cls))
    return names, attrgetter(*names)


if TYPE_CHECKING:  # mypy checks the field names only for this function
    from dataclasses import replace
else:

    def replace(record: Any, /, **changes: Any) -> Any:
        """Return a changed copy of a dataclass that has several fields, all of them arguments of its constructor."""
        names, read_fields = _get_field_reader(type(record))
        return type(record)(**dict(zip(names, read_fields(record), strict=False), **changes))
