"""The ``dkim`` property, as requested in an outbox message and as shown in a result."""

from __future__ import annotations

from mtaq.model.dkim_property import CANONICALIZATIONS, MAX_HEADER_NAMES, MAX_REQUESTS, PROTOCOLS
from reference.forms import ANY_TIME, BOOLEAN, Property, string_enum

_TEXT = {"type": "string", "minLength": 1}
_NAMES = {"type": "array", "items": {"type": "string", "pattern": "^[!-9<-~]{1,76}$"}, "maxItems": MAX_HEADER_NAMES}
_REQUESTS = {"type": ["object", "array"], "items": {"type": "object"}, "maxItems": MAX_REQUESTS}

_PUBLIC_PROPERTIES = (
    Property("domain", _TEXT, "The signing domain (`d=`).", required=True),
    Property("selector", _TEXT, "The selector (`s=`).", required=True),
    Property("headers", _NAMES, "Headers to sign in addition to the default ones."),
    Property(
        "expire",
        {"anyOf": [ANY_TIME, {"type": "integer", "minimum": 1, "maximum": 99_999_999_999}]},
        "Signature expiry (`x=`): a date and time, or a Unix time. Numbers up to 10^9 mean seconds after signing.",
    ),
    Property(
        "canonicalization",
        string_enum(CANONICALIZATIONS),
        "Header and body canonicalization; default: `relaxed/relaxed`.",
    ),
    Property(
        "protocols",
        {"type": "array", "items": string_enum(PROTOCOLS), "minItems": 1},
        "Whether to add a DKIM signature, an ARC set, or both; default: `dkim`.",
    ),
    Property(
        "oversign",
        {"anyOf": [BOOLEAN, _NAMES]},
        "Headers to oversign, so that adding another one breaks the signature; `true` for all signed headers. From is "
        "always oversigned.",
    ),
)
_KEY = Property("key", _TEXT, "The RSA or Ed25519 private key in PEM format; omitted from results.", required=True)

DKIM_REQUEST = Property(
    "dkim", _REQUESTS, "Signatures to add, using keys supplied in the message.", properties=(*_PUBLIC_PROPERTIES, _KEY)
)
DKIM_RESULT = Property(
    "dkim", _REQUESTS, "The requested signatures, without their private keys.", properties=_PUBLIC_PROPERTIES
)
