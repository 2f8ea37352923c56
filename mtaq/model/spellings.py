"""Coerce loosely typed outbox properties to their documented form.

PHP encodes an empty map as ``[]`` and often sends numbers as strings, and MailerQ scripts use older names. Ambiguous
values are left unchanged for ``outbox`` to reject. Nothing here raises.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any

import orjson

from mtaq.model.times import format_time, parse_time

_Reader = Callable[[Any], Any]

_YES = {1: True, "1": True, "true": True, "yes": True, "on": True}
_NO = {0: False, "0": False, "false": False, "no": False, "off": False}
_BOOLEANS: dict[Any, bool] = {**_YES, **_NO}  # True == 1, and 1.0 == 1

_whole_number = re.compile(r"([0-9]{1,15})(?:\.0+)?", re.ASCII).fullmatch
# An optional display name and an address in angle brackets. Quoted strings may contain any character.
_named_address = re.compile(
    r'((?>(?:"(?:[^"\\]|\\.)*+"|[^"<>]++)*))<((?>(?:"(?:[^"\\]|\\.)*+"|[^"<>]++)*))>', re.DOTALL
).fullmatch
_quoted = re.compile(r'"(?:[^"\\]|\\.)*+"', re.DOTALL)
_host_and_port = re.compile(r"([A-Za-z0-9_.-]+|\[[0-9A-Fa-f:.]+\]):([0-9]{1,5})", re.ASCII).fullmatch

#: Unix timestamps from 2001 to 5138, in seconds or JavaScript milliseconds. Smaller numbers could be durations.
_SECONDS, _MILLISECONDS = range(10**9, 10**11), range(10**12, 10**14)


def published_form(properties: Mapping[str, Any]) -> dict[str, Any]:
    """Coerce *properties* to the types in ``docs/schema/outbox.json`` where the meaning is unambiguous.

    Blank values (``""`` for a number, ``[]`` for an object) are omitted.
    """
    return _object(_READERS)(properties) or {}


def _object(readers: Mapping[str, _Reader]) -> _Reader:
    """Return a coercer that applies *coercers* to an object's known keys and maps blank objects to ``None``."""

    def read(value: Any) -> Any:
        if not isinstance(value, Mapping):
            return None if _says_nothing(value) else value
        found = {}
        for name, part in value.items():
            reader = readers.get(name)
            plain = part if reader is None or part is None else reader(part)
            if plain is not None or part is None:
                found[name] = plain
        return found or None

    return read


def _says_nothing(value: Any) -> bool:
    return value is False or value in ("", [], {})


def _text(value: Any) -> Any:
    """Coerce a number or single-item array to a string."""
    if isinstance(value, list) and len(value) == 1:
        value = value[0]
    if isinstance(value, int | float) and not isinstance(value, bool):
        return orjson.dumps(value).decode()
    return None if value is False or value in ([], {}) else value


def _name(value: Any) -> Any:
    """Coerce to a string, treating an empty one as absent."""
    return _text(value) or None


def _boolean(value: Any) -> Any:
    if isinstance(value, str):
        value = value.strip().lower()
    if value in ("", [], {}):
        return None
    return _BOOLEANS.get(value, value) if isinstance(value, str | int | float) else value


def _count(value: Any) -> Any:
    """Coerce values such as ``"5"`` and ``5.0`` to an integer."""
    if isinstance(value, float) and value.is_integer():
        return int(value)
    if isinstance(value, str) and (match := _whole_number(value.strip())) is not None:
        return int(match[1])
    return None if _says_nothing(value) else value


def _word(value: Any) -> Any:
    plain = _text(value)
    return plain.strip().lower() or None if isinstance(plain, str) else plain


def _time(value: Any) -> Any:
    """Coerce Unix seconds or milliseconds to a timestamp, treating MySQL's zero date as absent."""
    number = _count(value)
    if number in (0, None) or (isinstance(value, str) and value.startswith("0000-00-00")):
        return None
    if not isinstance(number, int) or not (number in _SECONDS or number in _MILLISECONDS):
        return value
    return format_time(datetime.fromtimestamp(number if number in _SECONDS else number // 1000, UTC))


def _next_attempt(value: Any) -> Any:
    """Wrap a bare timestamp in a ``nextattempt`` object."""
    moment = None if isinstance(value, Mapping) else _time(value)
    if isinstance(moment, str):
        try:
            parse_time(moment)
        except ValueError:
            return value
        return {"time": moment}
    return _object({"time": _time})(value)


def plain_path(value: Any) -> Any:
    """Strip the display name and angle brackets. An address list is left unchanged, to be rejected later."""
    if isinstance(value, list) and len(value) == 1:
        value = value[0]
    if not isinstance(value, str):
        return None if _says_nothing(value) else value
    text = value.strip()
    match = _named_address(text)
    if match is None:
        return text
    around = _quoted.sub("", match[1])
    return text if "@" in around and re.search("[,;]", around) else match[2].strip()


def _items(value: Any, separators: str) -> Any:
    """Coerce a scalar, delimited string, or sparse PHP array (encoded as an object) to a list."""
    if isinstance(value, str):
        return [item for item in re.split(separators, value.strip()) if item] if separators else [value]
    if isinstance(value, Mapping) and all(name.isdecimal() for name in value):
        return list(value.values())
    return [value] if isinstance(value, int | float) and not isinstance(value, bool) else value


def _array(read_item: _Reader, separators: str = "") -> _Reader:
    def read(value: Any) -> Any:
        items = None if _says_nothing(value) else _items(value, separators)
        return [read_item(item) for item in items] or None if isinstance(items, list) else items

    return read


def _results(value: Any) -> Any:
    return value if isinstance(value, str) and value else _array(lambda item: item)(value)


def _tags(value: Any) -> Any:
    """Coerce tags to strings, dropping invalid ones rather than rejecting the message."""
    if _says_nothing(value):
        return None
    items = list(value.values()) if isinstance(value, Mapping) else _items(value, "")
    return [tag for tag in map(_text, items) if isinstance(tag, str)] if isinstance(items, list) else None


def _queues(value: Any) -> Any:
    """Coerce queue overrides, where ``null`` or ``false`` disables a queue."""
    if not isinstance(value, Mapping):
        return None if _says_nothing(value) else value
    return {name: None if part is False else _text(part) or part for name, part in value.items()}


def _smarthost(value: Any) -> Any:
    """Accept a ``host`` or ``host:port`` string, and MailerQ's legacy ``name`` for ``hostname``."""
    if isinstance(value, str) and value.strip():
        match = _host_and_port(value.strip())
        value = {"hostname": value.strip()} if match is None else {"hostname": match[1], "port": match[2]}
    found = _object(_SMARTHOST)(value)
    if isinstance(found, dict) and "name" in found and found.get("hostname") is None:
        found["hostname"] = found.pop("name")
    return found


def _notify(value: Any) -> Any:
    if isinstance(value, list) and all(isinstance(word, str) for word in value):
        return ",".join(value) or None
    return value or None


def _original_recipient(value: Any) -> Any:
    """Add the missing address type to a bare ORCPT address (RFC 3461 §4.2)."""
    text = plain_path(value)
    if not isinstance(text, str) or ";" in text or "@" not in text:
        return text or None
    return f"{'rfc822' if text.isascii() else 'utf-8'};{text}"


def _field_value(value: Any) -> Any:
    """Coerce a scalar header value to a string."""
    return value if value is None or isinstance(value, str | list | dict) else orjson.dumps(value).decode()


def _one_value(value: Any) -> Any:
    return _field_value(value[0] if isinstance(value, list) and len(value) == 1 else value)


def _values(value: Any) -> Any:
    if isinstance(value, list):
        return [_field_value(item) for item in value if item is not None] or None
    return _field_value(value)


def _fields(read_value: _Reader) -> _Reader:
    """Return a coercer for an object of headers that drops null values."""

    def read(value: Any) -> Any:
        if not isinstance(value, Mapping):
            return None if _says_nothing(value) else value
        found = {name: read_value(part) for name, part in value.items()}
        return {name: part for name, part in found.items() if part is not None} or None

    return read


def _signatures(value: Any) -> Any:
    """Coerce one signing request or an array of them."""
    if isinstance(value, list):
        return [_object(_DKIM)(item) for item in value] or None
    return _object(_DKIM)(value)


def _data(value: Any) -> Any:
    """Keep empty ``data``, which still enables templating; ``[]`` is PHP's empty map."""
    return {} if value in ([], {}) else None if _says_nothing(value) else value


def _names_or_all(value: Any) -> Any:
    plain = _boolean(value)
    return plain if isinstance(plain, bool) else _array(_text, r"[\s,:]+")(value)


_SMARTHOST: dict[str, _Reader] = {
    "hostname": _name,
    "name": _name,
    "port": _count,
    "username": _name,
    "password": _name,
    "security": _word,
}
_DKIM: dict[str, _Reader] = {
    "domain": _text,
    "selector": _text,
    "headers": _array(_text, r"[\s,:]+"),
    "expire": _count,
    "canonicalization": _word,
    "protocols": _array(_word, r"[\s,]+"),
    "oversign": _names_or_all,
}
_READERS: dict[str, _Reader] = {
    "recipient": plain_path,
    "envelope": plain_path,
    "message-id": _text,
    "ips": _array(lambda item: item, r"[\s,;]+"),
    "pool": _name,
    "tags": _tags,
    "nextattempt": _next_attempt,
    "delayed": _time,
    "maxdelivertime": _time,
    "maxattempts": _count,
    "retries": _array(_count, r"[\s,;]+"),
    "priority": _count,
    "security": _word,
    "smarthost": _smarthost,
    "queues": _queues,
    "headers": _object(
        {
            "remove": _array(lambda item: item),
            "replace": _fields(_one_value),
            "update": _fields(_one_value),
            "prepend": _fields(_values),
            "append": _fields(_values),
            "add": _fields(_values),
        }
    ),
    "keepmime": _boolean,
    "body": _word,
    "smtputf8": _boolean,
    "requiretls": _boolean,
    "dsn": _object({"notify": _notify, "ret": _name, "orcpt": _original_recipient, "envid": _name}),
    "idempotency-key": _name,
    "idempotency-scope": _name,
    "dkim": _signatures,
    "connection": _object({}),
    "seen": _time,
    "results": _results,
    "inlinecss": _boolean,
    "data": _data,
}
"""The coercion for each outbox property other than the content."""
