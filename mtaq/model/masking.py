"""Mask the credentials in message properties for display: smarthost passwords and DKIM private keys."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

MASK = "***"

_SECRET_PROPERTIES = ("smarthost", "dkim")
#: Also matches misspellings, which hold a real password all the same.
_SECRET_FIELD = re.compile(r"pass|pwd|secret|token|key", re.IGNORECASE)
_PLAIN_HOST = re.compile(r"[\w.:\[\]-]*")
_JSON_PASSWORD = re.compile(r"""(password["']?\s*:\s*)(?:"(?:[^"\\]|\\.)*"?|'[^']*'?|[^\s,}]+)""", re.IGNORECASE)


def mask_properties(properties: Mapping[str, Any]) -> dict[str, Any]:
    """Return *properties* with ``MASK`` in place of each credential."""
    return {name: _mask_secrets(value) if name in _SECRET_PROPERTIES else value for name, value in properties.items()}


def _mask_secrets(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {name: MASK if item and _SECRET_FIELD.search(name) else item for name, item in value.items()}
    if isinstance(value, list):
        return [_mask_secrets(item) for item in value]
    if isinstance(value, str) and not _PLAIN_HOST.fullmatch(value):
        return MASK  # mistyped JSON, or a URL with credentials
    return value


def mask_invalid_json(text: str) -> str:
    """Mask whatever looks like a password in JSON that cannot be parsed."""
    return _JSON_PASSWORD.sub(rf'\1"{MASK}"', text)


def unmask_properties(properties: Mapping[str, Any], stored_properties: Mapping[str, Any]) -> dict[str, Any]:
    """Restore the masked credentials in an edited message, taking the originals from *stored_properties*.

    Raises:
        ValueError: A property is new or was edited, but still contains the mask. Restoring the secret could then send
            it to another host.
    """
    unmasked_properties = dict(properties)
    for name in _SECRET_PROPERTIES:
        if _contains_mask(unmasked_properties.get(name)):
            if _mask_secrets(stored_properties.get(name)) != unmasked_properties[name]:
                raise ValueError(f"{name} is new or has changed; enter the real secret instead of {MASK}")
            unmasked_properties[name] = stored_properties[name]
    return unmasked_properties


def _contains_mask(value: Any) -> bool:
    if isinstance(value, list):
        return any(map(_contains_mask, value))
    return MASK in (value.values() if isinstance(value, Mapping) else [value])
