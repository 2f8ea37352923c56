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

_Coercer = Callable[[Any], Any]

_TRUE_VALUES = {1: True, "1": True, "true": True, "yes": True, "on": True}
_FALSE_VALUES = {0: False, "0": False, "false": False, "no": False, "off": False}
_BOOLEANS: dict[Any, bool] = {**_TRUE_VALUES, **_FALSE_VALUES}  # True == 1, and 1.0 == 1

_match_integer = re.compile(r"([0-9]{1,15})(?:\.0+)?", re.ASCII).fullmatch
# An optional display name and an address in angle brackets. Quoted strings may contain any character.
_match_name_addr = re.compile(
    r'((?>(?:"(?:[^"\\]|\\.)*+"|[^"<>]++)*))<((?>(?:"(?:[^"\\]|\\.)*+"|[^"<>]++)*))>', re.DOTALL
).fullmatch
_QUOTED_STRING = re.compile(r'"(?:[^"\\]|\\.)*+"', re.DOTALL)
_match_host_port = re.compile(r"([A-Za-z0-9_.-]+|\[[0-9A-Fa-f:.]+\]):([0-9]{1,5})", re.ASCII).fullmatch

#: Unix timestamps from 2001 to 5138, in seconds or JavaScript milliseconds. Smaller numbers could be durations.
_UNIX_SECONDS, _UNIX_MILLISECONDS = range(10**9, 10**11), range(10**12, 10**14)


def coerce_properties(properties: Mapping[str, Any]) -> dict[str, Any]:
    """Coerce *properties* to the types in ``docs/schema/outbox.json`` where the meaning is unambiguous.

    Blank values (``""`` for a number, ``[]`` for an object) are omitted.
    """
    return _make_object_coercer(_COERCERS)(properties) or {}


def _make_object_coercer(coercers: Mapping[str, _Coercer]) -> _Coercer:
    """Return a function that coerces each known key of a JSON object, and turns a blank object into ``None``."""

    def coerce(value: Any) -> Any:
        if not isinstance(value, Mapping):
            return None if _is_blank(value) else value
        result = {}
        for name, member in value.items():
            coercer = coercers.get(name)
            coerced_value = member if coercer is None or member is None else coercer(member)
            if coerced_value is not None or member is None:
                result[name] = coerced_value
        return result or None

    return coerce


def _is_blank(value: Any) -> bool:
    return value is False or value in ("", [], {})


def _coerce_string(value: Any) -> Any:
    """Coerce a number or single-item array to a string."""
    if isinstance(value, list) and len(value) == 1:
        value = value[0]
    if isinstance(value, int | float) and not isinstance(value, bool):
        return orjson.dumps(value).decode()
    return None if value is False or value in ([], {}) else value


def _coerce_nonempty_string(value: Any) -> Any:
    """Coerce to a string, treating an empty one as absent."""
    return _coerce_string(value) or None


def _coerce_boolean(value: Any) -> Any:
    if isinstance(value, str):
        value = value.strip().lower()
    if value in ("", [], {}):
        return None
    return _BOOLEANS.get(value, value) if isinstance(value, str | int | float) else value


def _coerce_integer(value: Any) -> Any:
    """Coerce values such as ``"5"`` and ``5.0`` to an integer."""
    if isinstance(value, float) and value.is_integer():
        return int(value)
    if isinstance(value, str) and (match := _match_integer(value.strip())) is not None:
        return int(match[1])
    return None if _is_blank(value) else value


def _coerce_keyword(value: Any) -> Any:
    coerced_value = _coerce_string(value)
    return coerced_value.strip().lower() or None if isinstance(coerced_value, str) else coerced_value


def _coerce_timestamp(value: Any) -> Any:
    """Coerce Unix seconds or milliseconds to a timestamp, treating MySQL's zero date as absent."""
    number = _coerce_integer(value)
    if number in (0, None) or (isinstance(value, str) and value.startswith("0000-00-00")):
        return None
    if not isinstance(number, int) or not (number in _UNIX_SECONDS or number in _UNIX_MILLISECONDS):
        return value
    return format_time(datetime.fromtimestamp(number if number in _UNIX_SECONDS else number // 1000, UTC))


def _coerce_next_attempt(value: Any) -> Any:
    """Wrap a bare timestamp in a ``nextattempt`` object."""
    timestamp = None if isinstance(value, Mapping) else _coerce_timestamp(value)
    if isinstance(timestamp, str):
        try:
            parse_time(timestamp)
        except ValueError:
            return value
        return {"time": timestamp}
    return _make_object_coercer({"time": _coerce_timestamp})(value)


def coerce_address(value: Any) -> Any:
    """Strip the display name and angle brackets. An address list is left unchanged, to be rejected later."""
    if isinstance(value, list) and len(value) == 1:
        value = value[0]
    if not isinstance(value, str):
        return None if _is_blank(value) else value
    text = value.strip()
    match = _match_name_addr(text)
    if match is None:
        return text
    display_name = _QUOTED_STRING.sub("", match[1])
    return text if "@" in display_name and re.search("[,;]", display_name) else match[2].strip()


def _coerce_list(value: Any, separators: str) -> Any:
    """Coerce a scalar, delimited string, or sparse PHP array (encoded as an object) to a list."""
    if isinstance(value, str):
        return [item for item in re.split(separators, value.strip()) if item] if separators else [value]
    if isinstance(value, Mapping) and all(name.isdecimal() for name in value):
        return list(value.values())
    return [value] if isinstance(value, int | float) and not isinstance(value, bool) else value


def _make_array_coercer(coerce_item: _Coercer, separators: str = "") -> _Coercer:
    def coerce(value: Any) -> Any:
        items = None if _is_blank(value) else _coerce_list(value, separators)
        return [coerce_item(item) for item in items] or None if isinstance(items, list) else items

    return coerce


def _coerce_results(value: Any) -> Any:
    return value if isinstance(value, str) and value else _make_array_coercer(lambda item: item)(value)


def _coerce_tags(value: Any) -> Any:
    """Coerce tags to strings, dropping invalid ones rather than rejecting the message."""
    if _is_blank(value):
        return None
    items = list(value.values()) if isinstance(value, Mapping) else _coerce_list(value, "")
    return [tag for tag in map(_coerce_string, items) if isinstance(tag, str)] if isinstance(items, list) else None


def _coerce_queues(value: Any) -> Any:
    """Coerce queue overrides, where ``null`` or ``false`` disables a queue."""
    if not isinstance(value, Mapping):
        return None if _is_blank(value) else value
    return {name: None if member is False else _coerce_string(member) or member for name, member in value.items()}


def _coerce_smarthost(value: Any) -> Any:
    """Accept a ``host`` or ``host:port`` string, and MailerQ's legacy ``name`` for ``hostname``."""
    if isinstance(value, str) and value.strip():
        match = _match_host_port(value.strip())
        value = {"hostname": value.strip()} if match is None else {"hostname": match[1], "port": match[2]}
    result = _make_object_coercer(_SMARTHOST_COERCERS)(value)
    if isinstance(result, dict) and "name" in result and result.get("hostname") is None:
        result["hostname"] = result.pop("name")
    return result


def _coerce_notify(value: Any) -> Any:
    if isinstance(value, list) and all(isinstance(keyword, str) for keyword in value):
        return ",".join(value) or None
    return value or None


def _coerce_orcpt(value: Any) -> Any:
    """Add the missing address type to a bare ORCPT address (RFC 3461 §4.2)."""
    text = coerce_address(value)
    if not isinstance(text, str) or ";" in text or "@" not in text:
        return text or None
    return f"{'rfc822' if text.isascii() else 'utf-8'};{text}"


def _coerce_header_value(value: Any) -> Any:
    """Coerce a scalar header value to a string."""
    return value if value is None or isinstance(value, str | list | dict) else orjson.dumps(value).decode()


def _coerce_single_header_value(value: Any) -> Any:
    return _coerce_header_value(value[0] if isinstance(value, list) and len(value) == 1 else value)


def _coerce_header_values(value: Any) -> Any:
    if isinstance(value, list):
        return [_coerce_header_value(item) for item in value if item is not None] or None
    return _coerce_header_value(value)


def _make_headers_coercer(coerce_value: _Coercer) -> _Coercer:
    """Return a function that coerces a JSON object of headers, dropping headers whose value is null."""

    def coerce(value: Any) -> Any:
        if not isinstance(value, Mapping):
            return None if _is_blank(value) else value
        result = {name: coerce_value(member) for name, member in value.items()}
        return {name: member for name, member in result.items() if member is not None} or None

    return coerce


def _coerce_dkim(value: Any) -> Any:
    """Coerce the ``dkim`` property, which is one signing request or an array of them."""
    if isinstance(value, list):
        return [_make_object_coercer(_DKIM_COERCERS)(item) for item in value] or None
    return _make_object_coercer(_DKIM_COERCERS)(value)


def _coerce_data(value: Any) -> Any:
    """Coerce ``data``, treating ``[]`` as PHP's empty map. Empty data is kept, because it still enables templating."""
    return {} if value in ([], {}) else None if _is_blank(value) else value


def _coerce_oversign(value: Any) -> Any:
    coerced_value = _coerce_boolean(value)
    return coerced_value if isinstance(coerced_value, bool) else _make_array_coercer(_coerce_string, r"[\s,:]+")(value)


_SMARTHOST_COERCERS: dict[str, _Coercer] = {
    "hostname": _coerce_nonempty_string,
    "name": _coerce_nonempty_string,
    "port": _coerce_integer,
    "username": _coerce_nonempty_string,
    "password": _coerce_nonempty_string,
    "security": _coerce_keyword,
}
_DKIM_COERCERS: dict[str, _Coercer] = {
    "domain": _coerce_string,
    "selector": _coerce_string,
    "headers": _make_array_coercer(_coerce_string, r"[\s,:]+"),
    "expire": _coerce_integer,
    "canonicalization": _coerce_keyword,
    "protocols": _make_array_coercer(_coerce_keyword, r"[\s,]+"),
    "oversign": _coerce_oversign,
}
_COERCERS: dict[str, _Coercer] = {
    "recipient": coerce_address,
    "envelope": coerce_address,
    "message-id": _coerce_string,
    "ips": _make_array_coercer(lambda item: item, r"[\s,;]+"),
    "pool": _coerce_nonempty_string,
    "tags": _coerce_tags,
    "nextattempt": _coerce_next_attempt,
    "delayed": _coerce_timestamp,
    "maxdelivertime": _coerce_timestamp,
    "maxattempts": _coerce_integer,
    "retries": _make_array_coercer(_coerce_integer, r"[\s,;]+"),
    "priority": _coerce_integer,
    "security": _coerce_keyword,
    "smarthost": _coerce_smarthost,
    "queues": _coerce_queues,
    "headers": _make_object_coercer(
        {
            "remove": _make_array_coercer(lambda item: item),
            "replace": _make_headers_coercer(_coerce_single_header_value),
            "update": _make_headers_coercer(_coerce_single_header_value),
            "prepend": _make_headers_coercer(_coerce_header_values),
            "append": _make_headers_coercer(_coerce_header_values),
            "add": _make_headers_coercer(_coerce_header_values),
        }
    ),
    "keepmime": _coerce_boolean,
    "body": _coerce_keyword,
    "smtputf8": _coerce_boolean,
    "requiretls": _coerce_boolean,
    "dsn": _make_object_coercer(
        {
            "notify": _coerce_notify,
            "ret": _coerce_nonempty_string,
            "orcpt": _coerce_orcpt,
            "envid": _coerce_nonempty_string,
        }
    ),
    "idempotency-key": _coerce_nonempty_string,
    "idempotency-scope": _coerce_nonempty_string,
    "dkim": _coerce_dkim,
    "connection": _make_object_coercer({}),
    "seen": _coerce_timestamp,
    "results": _coerce_results,
    "inlinecss": _coerce_boolean,
    "data": _coerce_data,
}
"""The coercion for each outbox property other than the content."""
