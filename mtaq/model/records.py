"""``dataclasses.replace`` for the per-message path, where the original would take a tenth of the CPU time."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import MISSING, fields
from functools import cache
from itertools import compress
from operator import attrgetter, is_not
from typing import TYPE_CHECKING, Any

__all__ = ["replace"]

_set_frozen_field = object.__setattr__


@cache
def _inspect(cls: Any) -> tuple[list[str], list[str], Callable[[Any], tuple[Any, ...]]]:
    """Return the names of the required and the optional fields, and a function that reads the optional ones."""
    assert not hasattr(cls, "__post_init__")
    required = [field.name for field in fields(cls) if field.default is MISSING and field.default_factory is MISSING]
    optional = [field.name for field in fields(cls) if field.name not in required]
    return required, optional, attrgetter(*optional, "__class__", "__class__")  # always returns a tuple


if TYPE_CHECKING:  # mypy checks the field names only for this function
    from dataclasses import replace
else:

    def replace(record: Any, /, **changes: Any) -> Any:
        """Return a changed copy of a dataclass with slots, whose constructor only assigns its fields."""
        required, optional, read_optional = _inspect(type(record))
        # A compiled constructor is slow with many keyword arguments, and most fields have their default.
        copy = type(record)(**{name: getattr(record, name) for name in required})
        for name in compress(optional, map(is_not, read_optional(record), read_optional(copy))):
            _set_frozen_field(copy, name, getattr(record, name))
        for name, value in changes.items():
            _set_frozen_field(copy, name, value)
        return copy
