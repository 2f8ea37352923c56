"""The properties of queued JSON messages, with one table per message type.

The JSON Schemas in ``docs/schema`` and ``docs/reference/message-json.md`` are generated from these tables. Tests check
that they match the messages that mtaq publishes and accepts.

Unlisted properties are allowed everywhere. In an outbox message they are preserved and returned in the result.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Literal, get_args

from mtaq.model.message import Body, Security
from mtaq.model.outcome import ResultCode, State
from mtaq.model.script_decision import Action
from reference.dkim import DKIM_REQUEST, DKIM_RESULT
from reference.forms import (
    ANY_TIME,
    BASE64,
    BOOLEAN,
    COUNT,
    LISTS,
    NAME_OR_NAMES,
    OBJECT,
    OBJECTS,
    QUEUE,
    TEXT,
    TEXTS,
    TIME,
    VALUES,
    Property,
    string_enum,
)
from reference.inbox import CONTENT, DSN, EXTRACTED, INBOX, ONCE_PER_MAIL, STORED_HEADER
from reference.reports import REPORTS

MessageKind = Literal["inbox", "outbox", "result", "report"]

CATEGORIES = (
    "bad-mailbox", "bad-domain", "policy", "spam", "reputation", "quota", "content", "greylist", "rate", "network",
    "tls", "auth", "other",
)  # fmt: skip
"""The failure categories that ``deliver.classify`` assigns."""

DSN_TYPES = ("failure", "delay", "success")
"""The DSN types (RFC 3461 §4.1)."""

ATTEMPT: tuple[Property, ...] = (
    Property("attempt", {"type": "integer", "minimum": 1}, "The attempt number.", True),
    Property("time", TIME, "When the attempt ended, in UTC.", True),
    Property("state", string_enum(get_args(State)), "The stage at which the attempt ended.", True),
    Property("result", string_enum(get_args(ResultCode)), "The outcome at that stage.", True),
    Property("mta", TEXT, "The hostname in the remote server's greeting."),
    Property("from", TEXT, "The source IP."),
    Property("to", TEXT, "The remote server's IP address."),
    Property(
        "code", {"type": "integer", "minimum": 200, "maximum": 599}, "The SMTP reply code, from the server or mtaq."
    ),
    Property("status", TEXT, "The enhanced status code, from the server or mtaq."),
    Property("description", TEXT, "The server's reply text, or a description of the local error."),
    Property(
        "cipher",
        OBJECT,
        "TLS details; present only if the connection was encrypted.",
        properties=(
            Property("name", TEXT, "The OpenSSL cipher name.", True),
            Property("version", TEXT, "The TLS version.", True),
            Property("bits", COUNT, "The cipher's key length in bits.", True),
        ),
    ),
    Property(
        "certificate",
        OBJECT,
        "The server's certificate; present only if the connection was encrypted.",
        properties=(
            Property("verified", BOOLEAN, "Whether the certificate was verified as valid for the hostname.", True),
            Property("subject", TEXT, "The certificate's subject."),
            Property("issuer", TEXT, "The certificate's issuer."),
            Property("notafter", TIME, "The expiry time, in UTC."),
        ),
    ),
    Property(
        "tls-policy", string_enum(("none", *get_args(Security), "dane", "mta-sts")), "The TLS policy that applied."
    ),
    Property("authentication", TEXT, "The SMTP AUTH mechanism, if mtaq authenticated."),
    Property(
        "messages", {"type": "integer", "minimum": 1}, "Transactions on the connection so far, including this one."
    ),
    Property(
        "sent",
        OBJECT,
        "Bytes sent.",
        properties=(
            Property("connection", COUNT, "Total bytes sent on the connection so far.", True),
            Property("data", {"type": ["integer", "null"], "minimum": 0}, "Content bytes sent in this transaction."),
        ),
    ),
    Property("recipient", TEXT, "The `recipient` property at the time; present only if the attempt succeeded."),
    Property("duration", COUNT, "The duration of the attempt in milliseconds."),
    Property("dsn", BOOLEAN, "Whether the server announced the DSN extension."),
    Property("category", string_enum(CATEGORIES), "The failure category."),
    Property("notice", string_enum(DSN_TYPES), "The type of DSN sent to the sender because of this attempt."),
    Property(
        "feedback",
        string_enum(("bounce", "complaint", "unsubscribe")),
        "Present if this is not an attempt, but [feedback](../guide/feedback.md#results) after delivery.",
    ),
)
"""One item of ``results``."""

_QUEUES = (
    Property("results", QUEUE, "Overrides `rabbitmq-results`."),
    Property("success", QUEUE, "Overrides `rabbitmq-success`."),
    Property("failure", QUEUE, "Overrides `rabbitmq-failure`."),
    Property("retry", QUEUE, "Overrides `rabbitmq-retry`."),
    Property("dsn", QUEUE, "Overrides `rabbitmq-dsn`. This is the only queue that may be the outbox."),
)

_HEADER_EDITS = (
    Property("remove", NAME_OR_NAMES, "The names of headers to remove."),
    Property("replace", VALUES, "Headers to set. Each replaces the first header with its name, or is appended."),
    Property("update", VALUES, "Like `replace`, but a header that does not exist is not added."),
    Property("prepend", LISTS, "Headers to add before the existing ones; a value may be an array."),
    Property("append", LISTS, "Headers to add after the existing ones; a value may be an array."),
)

#: The properties that a script may set, apart from the content.
_DELIVERY_OPTIONS = (
    Property("recipient", {"type": "string", "minLength": 1}, "The recipient address.", True),
    Property("envelope", TEXT, "The envelope sender; absent or empty for the null sender."),
    Property("message-id", TEXT, "Identifies the message in logs and results; a script's copies share it."),
    Property("ips", TEXTS, "Source IPs; the first one that works is used."),
    Property("pool", TEXT, "The name of a source IP pool; included in every result."),
    Property("route", TEXT, "The name of a route (`mtaq route`), or `default`. Ignored if `smarthost` is set."),
    Property("tags", TEXTS, "Custom tags; included in every result."),
    Property(
        "nextattempt",
        OBJECT,
        "Schedules the delivery. In the retry queue, it shows the time of the next attempt.",
        properties=(Property("time", ANY_TIME, "The earliest delivery time; UTC unless it has an offset."),),
    ),
    Property("delayed", ANY_TIME, "A legacy alias of `nextattempt.time`; ignored if both are set."),
    Property("maxdelivertime", ANY_TIME, "When the message expires; overrides `max-delivertime`."),
    Property("maxattempts", COUNT, "The maximum number of attempts; overrides `max-attempts`. 0 means unlimited."),
    Property(
        "retries",
        {"type": "array", "items": COUNT, "minItems": 1},
        "Seconds to wait after each temporary failure; the last value repeats. Overrides `retry-interval`.",
    ),
    Property(
        "priority", COUNT, "The message's queue priority, applied when the SMTP server or `mtaq.client` publishes it."
    ),
    Property("security", string_enum(get_args(Security)), "The required TLS level; overrides `delivery-security`."),
    Property(
        "smarthost",
        OBJECT,
        "The server to deliver to, instead of the recipient's MX hosts or the configured smarthost.",
        properties=(
            Property("hostname", TEXT, "The hostname or IP address.", required=True),
            Property("port", {"type": "integer", "minimum": 1, "maximum": 65535}, "The port; default: 25."),
            Property("username", TEXT, "The SMTP AUTH username, which is sent only over TLS."),
            Property("password", TEXT, "The SMTP AUTH password; shown as `***` in results."),
            Property(
                "security", string_enum(get_args(Security)), "The required TLS level. SMTP AUTH always requires TLS."
            ),
        ),
    ),
    Property(
        "queues",
        OBJECT,
        "The queues for results and DSNs: a queue name, or `null` to discard. Results cannot go to the outbox.",
        properties=_QUEUES,
    ),
    Property("headers", OBJECT, "Header changes to apply before sending.", properties=_HEADER_EDITS),
    Property(
        "list",
        TEXT,
        "With `unsubscribe-url`: the name of the mailing list, for one-click unsubscribe. Other types get no link.",
    ),
    Property(
        "feedback",
        {"type": ["boolean", "string"]},
        "With `feedback-address`: `false` keeps the return path and adds no token.",
    ),
    Property("keepmime", BOOLEAN, "Whether to include the content in the result."),
    Property("body", string_enum(get_args(Body)), "The body type; `binarymime` can only be sent with BDAT."),
    Property("smtputf8", BOOLEAN, "Whether the message needs SMTPUTF8."),
    Property("requiretls", BOOLEAN, "Whether to send only over TLS, to servers that support REQUIRETLS (RFC 8689)."),
    Property("dsn", OBJECT, "The sender's DSN parameters (RFC 3461); included in every result.", properties=DSN),
    Property(
        "idempotency-key",
        {"type": "string", "minLength": 1, "maxLength": 1000},
        "Suppresses further messages with the same key and recipient for `idempotency-ttl`.",
    ),
    Property(
        "idempotency-scope", TEXT, "Namespace of `idempotency-key`. mtaq sets one for each API token and SMTP user."
    ),
    Property("mtaq:notes", TEXTS, "Lines to show in the trace; only the last ten, of up to 500 characters each."),
    Property(
        "mtaq:notice",
        {"type": "integer"},
        "Set by `mtaq.client` on mail about a failure: its number in a "
        "[chain of notices](../guide/running-scripts.md#mail-about-failures).",
    ),
)

_DECISION = Property(
    "mtaq:decision",
    OBJECT,
    "A script's [decision](../guide/decisions.md) not to deliver this copy. It is left out of the result.",
    properties=(
        Property("action", string_enum(get_args(Action)), "What to do with the copy.", required=True),
        Property("reason", TEXT, "Shown in the trace and, for `reject`, in the result and the bounce."),
        Property("status", TEXT, "The enhanced status code for `reject`; default: `5.7.1`."),
    ),
)

_MANAGED_BY_MTAQ = (
    Property(
        "connection",
        OBJECT,
        "Copied from the inbox message; used for source IP mapping (`local-ip`) and DKIM signing (`trusted`).",
    ),
    Property("seen", ANY_TIME, "When delivery first picked up the message; set by mtaq."),
    Property("results", OBJECTS, "The delivery attempts so far; set by mtaq.", properties=ATTEMPT),
)

_ADDRESS = {"type": ["string", "object", "array"], "items": {"type": ["string", "object"]}}

_ATTACHMENT = (
    Property("name", TEXT, "The file name."),
    Property("type", TEXT, "The media type; by default it is derived from the file name."),
    Property("data", BASE64, "The content in base64."),
    Property("text", TEXT, "The content as plain text."),
    Property("key", TEXT, "The key of the content in the message store."),
    Property("cid", TEXT, "The Content-ID of an inline image, which the HTML refers to with `cid:`."),
)

_STRUCTURE = (
    Property("from", _ADDRESS, "`Ann <ann@example.com>`, or an object with `name` and `address`; default: `envelope`."),
    Property("to", _ADDRESS, "One address in the same format as `from`, or an array of them; default: `recipient`."),
    Property(
        "cc", _ADDRESS, "Same format as `to`. Both only set headers; the message is delivered to `recipient` alone."
    ),
    Property(
        "bcc",
        _ADDRESS,
        "Same format as `to`, but sets no header and adds no recipient. The API and `mtaq inject` reject it unless "
        "each address is also a recipient.",
    ),
    Property("reply-to", _ADDRESS, "Same format as `to`."),
    Property("subject", TEXT, "The subject."),
    Property("text", TEXT, "The plain-text body."),
    Property("html", TEXT, "The HTML body."),
    Property("headers", LISTS, "Additional headers, keyed by name; a value may be an array."),
    Property("attachments", OBJECTS, "Attachments and inline images.", properties=_ATTACHMENT),
)

_CONTENT = (
    Property(
        "mime",
        {"type": ["string", "object"]},
        "The raw message as a string, or an object from which mtaq builds it.",
        properties=_STRUCTURE,
    ),
    *CONTENT[1:],
    *STORED_HEADER,
    Property(
        "data",
        OBJECT,
        "Template variables for the subject, bodies and address headers. Without `data`, templating is disabled.",
    ),
    Property("inlinecss", BOOLEAN, "Whether to inline the CSS of the HTML body."),
)

OUTBOX: tuple[Property, ...] = (*_DELIVERY_OPTIONS, _DECISION, DKIM_REQUEST, *_CONTENT, *_MANAGED_BY_MTAQ)
"""A message to deliver."""

RESULT: tuple[Property, ...] = (
    *_DELIVERY_OPTIONS,
    DKIM_RESULT,
    Property("copy-id", TEXT, "The unique ID of this copy of the message, which is the same in all its results."),
    Property("parent-copy-id", TEXT, "The ID of the copy that a script made this one from, or that a DSN reports on."),
    *ONCE_PER_MAIL,
    *_MANAGED_BY_MTAQ[:-1],
    Property("results", OBJECTS | {"minItems": 1}, "One item per attempt, oldest first.", True, ATTEMPT),
    Property("extracted", OBJECT, "The parsed headers.", properties=EXTRACTED),
    *_CONTENT,
)
"""A delivery result: the outbox message without its content, unless ``keepmime`` is set."""

TABLES: Mapping[MessageKind, tuple[Property, ...]] = {
    "inbox": INBOX,
    "outbox": OUTBOX,
    "result": RESULT,
    "report": REPORTS,
}

_TITLES: Mapping[MessageKind, str] = {
    "inbox": "A received message in the inbox",
    "outbox": "A message to deliver, in the outbox",
    "result": "The delivery result of a message",
    "report": "A report received at a local address, in the reports queue",
}


_RECEIVED = ("inbox", "report")
"""The message types that the SMTP server writes. They omit absent properties instead of using ``null``."""


def schema(kind: MessageKind) -> dict[str, Any]:
    """Return the JSON Schema (2020-12) of a *kind* of message."""
    head = {"$schema": "https://json-schema.org/draft/2020-12/schema", "$id": f"urn:mtaq:{kind}:v1"}
    head |= {"title": _TITLES[kind], "type": "object"}
    document = head | _object_schema(TABLES[kind], null_is_absent=kind not in _RECEIVED)
    content = [{"required": [row.name], "properties": {row.name: {"not": {"type": "null"}}}} for row in CONTENT]
    return document if kind == "result" else document | {"oneOf" if kind in _RECEIVED else "anyOf": content}


def render_schema(kind: MessageKind) -> str:
    """Return ``docs/schema/<kind>.json``."""
    return json.dumps(schema(kind), indent=2, ensure_ascii=False) + "\n"


def _object_schema(rows: Sequence[Property], *, null_is_absent: bool) -> dict[str, Any]:
    return {
        "properties": {row.name: _property_schema(row, null_is_absent=null_is_absent) for row in rows},
        "required": [row.name for row in rows if row.required],
    }


def _property_schema(row: Property, *, null_is_absent: bool) -> dict[str, Any]:
    value_schema = dict(row.schema)
    if row.properties:
        nested = _object_schema(row.properties, null_is_absent=null_is_absent)
        if "items" in value_schema:
            value_schema["items"] = dict(value_schema["items"]) | nested
        if "object" in value_schema["type"]:
            value_schema |= nested
    if null_is_absent and not row.required:
        value_schema = _make_nullable(value_schema)
    return {"description": row.description.replace("`", ""), **value_schema}


def _make_nullable(value_schema: dict[str, Any]) -> dict[str, Any]:
    """Allow ``null``, which outbox messages may use for an absent property."""
    if "anyOf" in value_schema:
        return value_schema | {"anyOf": [*value_schema["anyOf"], {"type": "null"}]}
    if "enum" in value_schema:
        return value_schema | {"type": [value_schema["type"], "null"], "enum": [*value_schema["enum"], None]}
    types = [value_schema["type"]] if isinstance(value_schema["type"], str) else value_schema["type"]
    return value_schema if "null" in types else value_schema | {"type": [*types, "null"]}
