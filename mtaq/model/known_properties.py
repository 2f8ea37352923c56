"""Tell mtaq's JSON properties from the custom ones that users add."""

from mtaq.model.script_decision import RESERVED_PROPERTIES

#: Top-level JSON properties defined by mtaq; all others are custom properties.
KNOWN_PROPERTIES = frozenset((
    "body", "checks", "connection", "data", "delayed", "dkim", "dsn", "envelope", "extracted", "headers", "hostname",
    "idempotency-key", "inlinecss", "ips", "keepmime", "key", "maxattempts", "maxdelivertime", "message-id", "mime",
    "mime-base64", "nextattempt", "pool", "priority", "queues", "received", "recipient", "refused", "requiretls",
    "results", "retries", "security", "seen", "size", "smarthost", "smtputf8", "spool", "tags",
    "mime-header", "mime-header-base64", "idempotency-scope", "copy-id", "parent-copy-id", *RESERVED_PROPERTIES,
))  # fmt: skip
