"""Conversion of rules to and from JSON, for the database and for exports.

Conversion follows the dataclass annotations. Default values are omitted, so a newer version with more fields can read
rules written by an older one.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Mapping
from datetime import date, datetime
from types import NoneType, UnionType
from typing import Any, Literal, TypeVar, Union, get_args, get_origin, get_type_hints

from mtaq.model.times import format_time, parse_time

T = TypeVar("T")


def to_json(value: Any, *, complete: bool = False) -> Any:
    """Convert a rule or one of its values to JSON, including any secrets."""
    if dataclasses.is_dataclass(value):
        found = {each.name: (getattr(value, each.name), each.default) for each in dataclasses.fields(value)}
        # An empty string differs from a default of None: it means the null sender.
        return {
            name: to_json(item, complete=complete)
            for name, (item, default) in found.items()
            if complete or (item != default and item != {})
        }
    if isinstance(value, datetime):
        return format_time(value)
    if isinstance(value, date):
        return value.isoformat()
    if isinstance(value, tuple):
        return [to_json(item, complete=complete) for item in value]
    return dict(value) if isinstance(value, Mapping) else value


def from_json(cls: type[T], value: Mapping[str, Any]) -> T:
    """Build a *cls* from JSON, ignoring unknown properties.

    Raises:
        ValueError: *value* is not a valid *cls*.
    """
    try:
        types = _types(cls)  # type: ignore[arg-type]  # a class is hashable
        return cls(**{name: _read(types[name], item) for name, item in value.items() if name in types})
    except (TypeError, AttributeError, KeyError) as error:
        raise ValueError(f"not a {cls.__name__}: {error}") from error


@functools.cache
def _types(cls: Any) -> Mapping[str, Any]:
    """Return the types of the constructor fields. The ``id`` is not among them, because it is recomputed."""
    types = get_type_hints(cls)
    return {each.name: types[each.name] for each in dataclasses.fields(cls) if each.init}


def _read(wanted: Any, value: Any) -> Any:
    origin = get_origin(wanted)
    if origin in (Union, UnionType):
        (wanted,) = (each for each in get_args(wanted) if each is not NoneType)
        return None if value is None else _read(wanted, value)
    if origin is tuple:
        return tuple(_read(get_args(wanted)[0], item) for item in value)
    if origin is Literal and value not in get_args(wanted):
        raise ValueError(f"{value!r} is not one of {get_args(wanted)}")
    if wanted is datetime:
        return parse_time(value)
    if wanted is date:
        return date.fromisoformat(value)
    return from_json(wanted, value) if dataclasses.is_dataclass(wanted) and isinstance(wanted, type) else value
