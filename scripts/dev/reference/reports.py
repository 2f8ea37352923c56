"""The properties of bounces and other reports received at a local address."""

from __future__ import annotations

from reference.forms import BOOLEAN, OBJECT, OBJECTS, TEXT, TEXTS, Property, string_enum
from reference.inbox import INBOX

_RECIPIENT = (
    Property("final-recipient", TEXT, "The final recipient address, without the type prefix (`rfc822;`)."),
    Property("original-recipient", TEXT, "The recipient as given by the sender, without the type prefix."),
    Property("action", TEXT, "`failed`, `delayed`, `delivered`, `relayed` or `expanded`, in lowercase."),
    Property("status", TEXT, "The enhanced status code."),
    Property("diagnostic-code", TEXT, "The remote server's reply, with a type prefix: `smtp; 550 5.1.1 no such user`."),
    Property("remote-mta", TEXT, "The server that sent the reply."),
    Property("last-attempt-date", TEXT, "The Last-Attempt-Date field, unparsed."),
    Property("will-retry-until", TEXT, "The Will-Retry-Until field, unparsed."),
    Property("final-log-id", TEXT, "The Final-Log-ID field, unparsed."),
)

_ORIGINAL = (
    Property("message-id", TEXT, "The Message-ID header, unparsed."),
    Property(
        "mtaq-id",
        TEXT,
        "mtaq's `message-id` without the recipient number, from the topmost `Received:` header that has such an ID.",
    ),
    Property("from", TEXT, "The decoded From header."),
    Property("to", TEXT, "The decoded To header."),
    Property("subject", TEXT, "The decoded subject."),
    Property("date", TEXT, "The Date header, unparsed."),
)

_LINKED = (
    Property("verified", BOOLEAN, "True if the report has a valid token; see `feedback-address`.", True),
    Property("message-id", TEXT, "Its `message-id`.", True),
    Property("copy-id", TEXT, "Its `copy-id`.", True),
    Property("recipient", TEXT, "Its recipient, which may differ from the one in the report.", True),
    Property("tags", TEXTS, "Its tags.", True),
    Property("properties", OBJECT, "Its custom properties."),
    Property("feedback", TEXT, "If verified: `bounce`, `complaint`, `delay`, `success` or `other`."),
    Property("duplicate", BOOLEAN, "If verified: true if this copy has had such feedback before."),
)

REPORT = (
    Property("type", string_enum(("dsn", "mdn", "arf", "dmarc", "tlsrpt")), "The report type.", True),
    Property("truncated", BOOLEAN, "True if the parsed data was truncated. The raw message has the complete report."),
    Property(
        "original",
        OBJECT,
        "The original message, if the report includes it; absent from aggregate reports.",
        properties=_ORIGINAL,
    ),
    Property("linked", OBJECT, "The sent message that the report is about, if it is known.", properties=_LINKED),
    Property("recipients", OBJECTS, "`dsn`: the status of each recipient.", properties=_RECIPIENT),
    Property(
        "recognised-by", string_enum(("flufl.bounce", "verp")), "`dsn`: how a non-standard bounce was recognized."
    ),
    Property("verp", TEXT, "`dsn`: the recipient encoded in the VERP address that received the bounce."),
    Property("original-envelope-id", TEXT, "`dsn`, `arf`: the sender's envelope ID."),
    Property("reporting-mta", TEXT, "`dsn`, `arf`: the server that generated the report, without the `dns;` prefix."),
    Property("dsn-gateway", TEXT, "`dsn`: the gateway that translated the report, without the `dns;` prefix."),
    Property("received-from-mta", TEXT, "`dsn`: the server that the message came from, without the `dns;` prefix."),
    Property("arrival-date", TEXT, "`dsn`, `arf`: the Arrival-Date field, unparsed."),
    Property("disposition", TEXT, "`mdn`: the disposition type: `displayed`, `deleted`, …"),
    Property("action-mode", TEXT, "`mdn`: `manual-action` or `automatic-action`."),
    Property("sending-mode", TEXT, "`mdn`: `mdn-sent-manually` or `mdn-sent-automatically`."),
    Property("modifiers", TEXTS, "`mdn`: the disposition modifiers, such as `error`."),
    Property("failure", TEXTS, "`mdn`: the Failure fields."),
    Property("error", TEXTS, "`mdn`: the Error fields."),
    Property("warning", TEXTS, "`mdn`: the Warning fields."),
    Property("final-recipient", TEXT, "`mdn`: the recipient whose mail client sent the notification."),
    Property("original-recipient", TEXT, "`mdn`: the recipient as given by the sender."),
    Property("original-message-id", TEXT, "`mdn`: the Message-ID of the original message."),
    Property("feedback-type", TEXT, "`arf`: `abuse`, `auth-failure`, …"),
    Property("original-mail-from", TEXT, "`arf`: the envelope sender of the reported message."),
    Property("original-rcpt-to", TEXTS, "`arf`: the recipients of the reported message."),
    Property("reported-domain", TEXTS, "`arf`: the reported domains."),
    Property("reported-uri", TEXTS, "`arf`: the reported URIs."),
    Property("authentication-results", TEXTS, "`arf`: the Authentication-Results fields, unparsed."),
    Property("redacted-address", TEXTS, "`arf`: the placeholders for redacted addresses."),
    Property("source-ip", TEXT, "`arf`: the IP address that sent the reported message."),
    Property("auth-failure", TEXT, "`arf`: the type of authentication failure."),
    Property("feedback", OBJECT, "`dmarc`: the XML report converted to JSON; `record` is an array."),
    Property("tls-report", OBJECT, "`tlsrpt`: the JSON report, unchanged."),
)
"""The ``report`` property. Any other fields of a feedback report are included under their lowercase names."""

REPORTS: tuple[Property, ...] = (
    *INBOX,
    Property("report", OBJECT, "The parsed report.", True, REPORT),
)
"""A message in the reports queue."""
