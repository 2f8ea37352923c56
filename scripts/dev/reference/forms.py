"""The ``Property`` class and the common value schemas used by the property tables."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Property:
    """One property of a JSON object.

    Attributes:
        name: The JSON property name.
        schema: The JSON Schema of the value, without its description and nested properties.
        description: A short description.
        required: Whether the property is always present.
        properties: The nested properties of an object or an array of objects.
    """

    name: str
    schema: Mapping[str, Any]
    description: str
    required: bool = False
    properties: tuple[Property, ...] = ()


def string_enum(choices: Sequence[str]) -> dict[str, Any]:
    """Return the schema of a string that must be one of *choices*."""
    return {"type": "string", "enum": list(choices)}


TEXT = {"type": "string"}
TEXTS = {"type": "array", "items": TEXT}
BOOLEAN = {"type": "boolean"}
COUNT = {"type": "integer", "minimum": 0}
PORT = {"type": "integer", "minimum": 1, "maximum": 65535}
#: A PROXY header may report port 0.
PROXIED_PORT = {"type": "integer", "minimum": 0, "maximum": 65535}
OBJECT = {"type": "object"}
OBJECTS = {"type": "array", "items": {"type": "object"}}
TIME = {"type": "string", "pattern": r"^[0-9]{4}-[0-9]{2}-[0-9]{2} [0-9]{2}:[0-9]{2}:[0-9]{2}$"}
#: The time formats that scripts may write; ``model.times`` parses them.
ANY_TIME = {
    "type": "string",
    "pattern": r"^[0-9]{4}-[0-9]{2}-[0-9]{2}[ T][0-9]{2}:[0-9]{2}:[0-9]{2}([.][0-9]+)?(Z|[+-][0-9]{2}:[0-9]{2})?$",
}
MESSAGE_ID = {
    "type": "string",
    "pattern": "^[A-Za-z0-9-]{1,31}[.][0-9a-v]{26}[.][1-9][0-9]*$",
    "maxLength": 64,
}
BASE64 = {"type": "string", "contentEncoding": "base64"}
QUEUE = {"type": ["string", "null"], "minLength": 1, "maxLength": 255, "pattern": "^(?!amq[.])"}
NAME_OR_NAMES = {"anyOf": [TEXT, TEXTS]}
VALUES = {"type": "object", "additionalProperties": TEXT}
LISTS = {"type": "object", "additionalProperties": NAME_OR_NAMES}
