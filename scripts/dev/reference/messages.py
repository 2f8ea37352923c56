"""Render ``docs/reference/message-json.md`` from the tables in ``schema``, with examples."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import Any

from mtaq.model.outbox import decode_outbox, encode_result
from mtaq.model.times import format_time
from reference.forms import Property
from reference.inbox import INBOX
from reference.reports import REPORTS
from reference.schema import ATTEMPT, OUTBOX, RESULT

_NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)

_HEAD = """\
# Messages as JSON

Every queued message is one UTF-8 JSON object for one recipient.
The tables below are also available as JSON Schemas (2020-12): [inbox](../schema/inbox.json),
[report](../schema/report.json), [outbox](../schema/outbox.json) and [result](../schema/result.json).

mtaq writes times in UTC, as `YYYY-MM-DD HH:MM:SS`.
Scripts may also use the ISO 8601 `T` separator, fractional seconds and UTC offsets.
Properties marked ● are always present.
Consumers should ignore unknown properties: later versions may add properties, but will not remove these.

## AMQP properties

| property | value |
|---|---|
| `content_type` | `application/json` |
| `content_encoding` | `gzip` if set by `rabbitmq-encoding`, otherwise absent |
| `delivery_mode` | 2 (persistent), unless `rabbitmq-persistent` is off |
| `message_id` | on mail: an opaque value with the copy ID, which a consumer passes on; on results: a UUID |
| `correlation_id` | the `message-id` of the JSON |
| `timestamp` | when the message was published |
| `type` | `mtaq.inbox.v1`, `mtaq.report.v1`, `mtaq.outbox.v1`, `mtaq.dsn.v1` or `mtaq.result.v1` |
| `app_id` | `mtaq` |
| `priority` | the message's priority; results and retries inherit it |
| header `traceparent` | on results and retries: copied from the message, if present |
| header `script` | `<consumed>-<published>`: when a script handled the message, as Unix times in milliseconds |
| header `outcome` | on results: `delivered`, `deferred` or `failed` |
| header `reason` | in `rabbitmq-dead`: why the message was dead-lettered |
| header `imported` | set by `mtaq queue import` |
| header `crashes` | set by `mtaq.client` on a message that may have killed the script: how often it has |
| header `redelivered` | set if an earlier copy of the message may already have been processed |

A script that republishes a message must remove the `x-death`, `x-first-death-*` and `x-delivery-count` headers.
Otherwise the message would be lost on its second pass through the delay queues.
`mtaq.client` removes them automatically.

## Content

`mime` holds the raw message if it is valid UTF-8; encoding it as UTF-8 restores the exact bytes received.
Other content, such as an attachment sent without a transfer encoding, is in `mime-base64` instead.
With a [message store](../guide/message-store.md), large content is stored under `key`, and its headers are in
`mime-header`.

A received message starts with mtaq's `Received:` header and has CRLF line endings.
Scripts may set either `mime` or `mime-base64`. LF line endings are converted to CRLF before sending.
Both take precedence over `key`. However, a message that still has mtaq's `key` is dead-lettered if they hold only a
fragment: text without a standard header such as `From` or `Subject`, a lone header, or headers followed by `undefined`
or `null`. Its stored content is kept; to send it, remove `mime` from its JSON and pass that to `mtaq inject`.
"""

_INBOX_HEAD = """
## Inbox

A received message.
You can publish it to the outbox unchanged, or add and change properties first.
Mail for local addresses, archive copies and rejected messages have the same format.
The sender may have added outbox or custom properties with [`x-mq-*` headers](../guide/submitting-mail.md#x-mq-headers).
"""

_REPORT_HEAD = """
## Reports

A bounce or other report sent to a local address, with the parsed data in `report`.
[The guide](../guide/inbound-checks.md#incoming-bounces-and-reports) has examples.
In `rabbitmq-reports`, its AMQP type is `mtaq.report.v1`.
Without that queue, it is routed like other local mail as `mtaq.inbox.v1`, and still has the `report` property.
"""

_OUTBOX_HEAD = """
## Outbox

A message to deliver.
`recipient` and one of `mime`, `mime-base64` or `key` are required; all other properties are optional.
[The templates guide](../guide/templates.md) has examples of `data` and of `mime` as an object.
`null` is treated as absent, except in `queues`, where it disables that queue.
Properties that are not listed here are preserved and returned in the result.
An invalid message goes to `rabbitmq-dead`, with the reason in a header, and is not retried.
"""

_ALTERNATIVE_FORMATS = """
### Other spellings

PHP programs and programs written for MailerQ encode some properties differently.
mtaq accepts these variants where they are unambiguous. Results always use the format in the table above.

| input | interpreted as |
|---|---|
| `"5"`, `5.0` | the number 5; also inside arrays |
| `1`, `"true"`, `"yes"`; `0`, `"false"`, `"no"` | `true`; `false` |
| a number for a string or a header value | the number as a string |
| `[]` or `""` for an object, `""` for a number, `[]` for `retries` | absent |
| a single value for an array (`"ips": "192.0.2.1"`), or an object with numeric keys | an array |
| a one-element array for a string; `"notify": ["FAILURE", "DELAY"]` | the string; a comma-separated list |
| `"Grace <grace@example.com>"`, `"<grace@example.com>"` as `recipient` or `envelope` | only the address |
| `1767225600`, `1767225600000` for a time | Unix time in seconds or milliseconds; `0` means absent |
| `"smarthost": {"name": …}`, `"smarthost": "relay.example.com:587"` | `smarthost.hostname` and `smarthost.port` |
| `"orcpt": "grace@example.com"` | `rfc822;grace@example.com` |

MailerQ's `force`, `normalize`, `dkim.priority` and `dkim.report` properties have no effect.
With `"ips": []`, a message is sent from the default source IPs; in MailerQ it fails.
"""

_RESULT_HEAD = """
## Results

The outbox message without its content, with the outcome of each delivery attempt in `results`.
The message was delivered if and only if the last item's `state` is `message` and its `result` is `accepted`.
An item with `feedback` is not another delivery, but [feedback](../guide/feedback.md#results) on an earlier one.
Final results go to the results queue, and to either the success or the failure queue.
After a temporary failure, the message returns to the outbox and is retried at `nextattempt.time`.
A copy of that result, including the retry time, goes to the retry queue.
"""

_ATTEMPT_HEAD = """
### Items of `results`

"""

_STATES = """
| `state` | the stage at which the attempt ended |
|---|---|
| `process` | before anything was sent: expired (`timeout`), invalid address (`invalid`), internal error (`error`) |
| `dns` | looking up the recipient's MX hosts |
| `bind` | binding to a source IP |
| `connect` | opening the TCP connection |
| `intro` | the server's greeting |
| `ehlo` | EHLO |
| `starttls` | STARTTLS and the handshake |
| `mailfrom` | MAIL FROM |
| `rcptto` | RCPT TO |
| `data` | DATA, before the content |
| `message` | sending the content and waiting for the reply |

| `result` | the outcome at that stage |
|---|---|
| `accepted` | the server accepted the message |
| `timeout` | the stage timed out |
| `lost` | the connection was lost |
| `invalid` | a malformed reply or address |
| `error` | rejected, or another error |
"""


def render_message_json() -> str:
    """Return docs/reference/message-json.md."""
    return "".join(
        (
            _HEAD,
            _INBOX_HEAD,
            _table(INBOX),
            _example(_INBOX_EXAMPLE),
            _REPORT_HEAD,
            _table([row for row in REPORTS if row not in INBOX]),
            _OUTBOX_HEAD,
            _table(OUTBOX),
            _ALTERNATIVE_FORMATS,
            _RESULT_HEAD,
            _table([row for row in RESULT if row not in OUTBOX]),
            _example(_result_example()),
            _ATTEMPT_HEAD,
            _table(ATTEMPT),
            _STATES,
        )
    )


def _table(rows: Sequence[Property]) -> str:
    head = "\n| property | type | meaning |\n|---|---|---|\n"
    return head + "".join(
        f"| `{name}`{' ●' if row.required else ''} | {_format_type(row.schema)} | {row.description} |\n"
        for name, row in _flatten(rows)
    )


def _flatten(rows: Sequence[Property], prefix: str = "") -> Iterator[tuple[str, Property]]:
    for row in rows:
        yield prefix + row.name, row
        if row.properties is not ATTEMPT:
            yield from _flatten(row.properties, f"{prefix}{row.name}.")


def _format_type(value_schema: Any) -> str:
    if "enum" in value_schema:
        return ", ".join(f"`{word}`" for word in value_schema["enum"])
    if "const" in value_schema:
        return "`true`"
    if "anyOf" in value_schema:
        return " or ".join(map(_format_type, value_schema["anyOf"]))
    types = value_schema["type"] if isinstance(value_schema["type"], list) else [value_schema["type"]]
    if types == ["string", "object", "array"]:
        return "string, object, or an array of these"
    return " or ".join(_format_single_type(type_name, value_schema) for type_name in types)


def _format_single_type(type_name: str, value_schema: Any) -> str:
    if type_name == "array":
        items = value_schema["items"]
        if "enum" in items:
            return f"array of {_format_type(items)}"
        return "array of " + " or ".join(f"{name}s" for name in _format_type(items).split(" or "))
    if "pattern" in value_schema and "[0-9]{2}:[0-9]{2}" in value_schema["pattern"]:
        return "time"
    return {"integer": "number", "null": "`null`"}.get(type_name, type_name)


def _example(properties: dict[str, Any]) -> str:
    return "\n```json\n" + json.dumps(properties, indent=2, ensure_ascii=False) + "\n```\n"


_TEXT = "From: ada@example.org\r\nTo: grace@example.com\r\nSubject: hello\r\n\r\nit works\r\n"


_INBOX_EXAMPLE = {
    "message-id": "relay1.06eaih8a000020g30g2gc1o814.1",
    "recipient": "grace@example.com",
    "envelope": "ada@example.org",
    "received": "2026-03-01 12:00:00",
    "hostname": "relay.example.org",
    "connection": {
        "local-ip": "192.0.2.10",
        "local-port": 25,
        "remote-ip": "192.0.2.80",
        "remote-port": 52114,
        "helo": "laptop.example.org",
        "secure": True,
        "tls": {"version": "TLSv1.3", "cipher": "TLS_AES_256_GCM_SHA384"},
    },
    "size": len(_TEXT),
    "body": "8bitmime",
    "ips": ["192.0.2.10"],
    "mime": "Received: from laptop.example.org \N{HORIZONTAL ELLIPSIS}\r\n" + _TEXT,
}


def _result_example() -> dict[str, Any]:
    sent = {"envelope": "ada@example.org", "recipient": "grace@example.com", "mime": _TEXT, "order": 4711}
    result = {
        "attempt": 1,
        "time": format_time(_NOON),
        "state": "message",
        "result": "accepted",
        "mta": "mx.example.com",
        "from": "192.0.2.10",
        "to": "203.0.113.25",
        "code": 250,
        "status": "2.0.0",
        "description": "queued as 4XyZ",
        "cipher": {"name": "TLS_AES_256_GCM_SHA384", "version": "TLSv1.3", "bits": 256},
        "certificate": {"verified": False, "subject": "CN=mx.example.com", "issuer": "CN=An Authority",
                        "notafter": "2026-12-31 23:59:59"},
        "tls-policy": "opportunistic",
        "messages": 1,
        "sent": {"connection": 512, "data": len(_TEXT)},
        "duration": 183,
        "dsn": False,
    }  # fmt: skip
    example: dict[str, Any] = json.loads(encode_result(decode_outbox(json.dumps(sent).encode()), [result], None))
    return example
