"""The message properties that a token with only the ``send`` scope may not set."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mtaq.console.problems import FieldError
from mtaq.model.codec import STORED_PROPERTIES
from mtaq.model.script_decision import RESERVED_PROPERTIES
from mtaq.templating.render import list_attachment_keys

_ROUTING_PROPERTIES = ("smarthost", "route", "ips", "security", "queues")
_IDENTITY_PROPERTIES = ("message-id", "idempotency-scope")
_RECORDED_PROPERTIES = (
    "connection",
    "spool",
    "hostname",
    "received",
    "checks",
    "extracted",
    "report",
    "results",
    "seen",
    *RESERVED_PROPERTIES,
)
PRIVILEGED_PROPERTIES = (*_ROUTING_PROPERTIES, *STORED_PROPERTIES, *_IDENTITY_PROPERTIES, *_RECORDED_PROPERTIES)


def check_send_scope(message: Mapping[str, Any]) -> None:
    """Raise ``FieldError`` if the message sets a property that requires the ``inject`` scope.

    Such properties control routing, read from the message store, or could impersonate another message.
    """
    for name in PRIVILEGED_PROPERTIES:
        if message.get(name) is not None:
            raise FieldError(name, f"Setting {name} requires the inject scope.", 403)
    mime = message.get("mime")
    if isinstance(mime, Mapping) and list_attachment_keys(mime):
        raise FieldError("mime.attachments", "Attaching files from the message store requires the inject scope.", 403)
