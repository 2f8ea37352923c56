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
        values = {field.name: (getattr(value, field.name), field.default) for field in dataclasses.fields(value)}
        # An empty string differs from a default of None: it means the null sender.
        return {
            name: to_json(item, complete=complete)
            for name, (item, default) in values.items()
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
    """Build an instance of *cls* from JSON, ignoring unknown properties.

    Raises:
        ValueError: The JSON value is not valid for this class.
    """
    try:
        types = _get_field_types(cls)  # type: ignore[arg-type]  # a class is hashable
        return cls(**{name: _decode_value(types[name], item) for name, item in value.items() if name in types})
    except (TypeError, AttributeError, KeyError) as error:
        raise ValueError(f"not a {cls.__name__}: {error}") from error


@functools.cache
def _get_field_types(cls: Any) -> Mapping[str, Any]:
    """Return the types of the constructor fields. The ``id`` is not among them, because it is recomputed."""
    types = get_type_hints(cls)
    return {field.name: types[field.name] for field in dataclasses.fields(cls) if field.init}


def _decode_value(expected_type: Any, value: Any) -> Any:
    origin = get_origin(expected_type)
    if origin in (Union, UnionType):
        (expected_type,) = (member for member in get_args(expected_type) if member is not NoneType)
        return None if value is None else _decode_value(expected_type, value)
    if origin is tuple:
        return tuple(_decode_value(get_args(expected_type)[0], item) for item in value)
    if origin is Literal and value not in get_args(expected_type):
        raise ValueError(f"{value!r} is not one of {get_args(expected_type)}")
    if expected_type is datetime:
        return parse_time(value)
    if expected_type is date:
        return date.fromisoformat(value)
    return (
        from_json(expected_type, value)
        if dataclasses.is_dataclass(expected_type) and isinstance(expected_type, type)
        else value
    )
