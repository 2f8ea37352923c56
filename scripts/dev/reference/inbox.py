"""The properties of received messages: in the inbox, local, archive and refused queues."""

from __future__ import annotations

from typing import get_args

from mtaq.model.message import Body
from reference.forms import (
    BASE64,
    BOOLEAN,
    COUNT,
    LISTS,
    MESSAGE_ID,
    OBJECT,
    OBJECTS,
    PORT,
    PROXIED_PORT,
    TEXT,
    TEXTS,
    TIME,
    Property,
    string_enum,
)

_NOTIFY_ON = "(SUCCESS|FAILURE|DELAY)"

_ADDRESS_PARTS = (
    Property("local", TEXT, "The local part.", True),
    Property("domain", TEXT, "The domain.", True),
)

_CONNECTION = (
    Property("local-ip", TEXT, "The IP address that the client connected to; behind a proxy, the proxy's.", True),
    Property("local-port", PROXIED_PORT, "The port the client connected to.", True),
    Property("remote-ip", TEXT, "The client's IP address; IPv4-mapped IPv6 addresses are written as IPv4.", True),
    Property("remote-port", PROXIED_PORT, "The client's port.", True),
    Property("helo", TEXT, "The client's EHLO or HELO name.", True),
    Property("secure", BOOLEAN, "Whether the session was encrypted.", True),
    Property(
        "trusted",
        BOOLEAN,
        "Whether the client authenticated or may relay. Stored DKIM keys sign only trusted mail.",
    ),
    Property(
        "authors",
        TEXTS,
        "The `From` addresses as an untrusted client sent them, by which delivery recognises a rewritten header; "
        "empty if the header was missing or ambiguous.",
    ),
    Property(
        "tls",
        OBJECT,
        "TLS details; present only if the session was encrypted.",
        properties=(
            Property("version", TEXT, "The TLS version, such as `TLSv1.3`.", True),
            Property("cipher", TEXT, "The OpenSSL cipher name; empty if a proxy did not report it.", True),
            Property(
                "client-cert",
                OBJECT,
                "The client certificate, if one was presented. It is requested only if `smtp-tls-client-ca` is set.",
                properties=(
                    Property("subject", TEXT, "The certificate's subject.", True),
                    Property("verified", BOOLEAN, "Whether a CA in `smtp-tls-client-ca` signed the certificate.", True),
                ),
            ),
        ),
    ),
    Property("user", TEXT, "The user authenticated by password or client certificate, if any."),
    Property(
        "proxy",
        OBJECT,
        "The proxy that sent the PROXY header, if any.",
        properties=(
            Property("ip", TEXT, "The proxy's IP address.", True),
            Property("port", PORT, "The proxy's port.", True),
        ),
    ),
)

_SPOOL = (
    Property("directory", TEXT, "The spool directory.", True),
    Property("file", TEXT, "The file name.", True),
    Property("user", TEXT, "The file's owner.", True),
    Property("size", COUNT, "The file size in bytes.", True),
)

_HTTP = (
    Property("authentication", TEXT, "The name of the API token or console user; empty without authentication.", True),
    Property("remote-ip", TEXT, "The client's IP address.", True),
    Property("remote-port", COUNT, "The client's port, unless it connected through a reverse proxy."),
)

CONTENT = (
    Property("mime", TEXT, "The raw message, if it is valid UTF-8. Encode it as UTF-8 to get the original bytes."),
    Property("mime-base64", BASE64, "The raw message in base64, if it is not valid UTF-8."),
    Property(
        "key", TEXT, "The content's key in the [message store](../guide/message-store.md), if it is stored there."
    ),
)
STORED_HEADER = (
    Property("mime-header", TEXT, "If `key` is set, the headers to send instead of the stored ones."),
    Property("mime-header-base64", BASE64, "Like `mime-header`, but in base64, for headers that are not valid UTF-8."),
)

_ATTACHMENT = (
    Property("filename", TEXT, "The file name, if any."),
    Property("type", TEXT, "The media type, in lowercase.", True),
    Property("size", COUNT, "The decoded size in bytes.", True),
    Property("sha256", TEXT, "The hexadecimal SHA-256 digest of the decoded content.", True),
    Property("disposition", string_enum(("attachment", "inline")), "The Content-Disposition, if any."),
    Property("cid", TEXT, "The Content-ID without angle brackets, if any."),
    Property("container", TEXT, "The name of the `winmail.dat` (TNEF) file that held the attachment, if any."),
)

EXTRACTED = (
    Property("from", TEXT, "The first From address."),
    Property("to", TEXTS, "The To addresses."),
    Property("cc", TEXTS, "The Cc addresses."),
    Property("subject", TEXT, "The decoded subject."),
    Property("date", TEXT, "The Date header, unparsed."),
    Property("message-id", TEXT, "The Message-ID header, unparsed."),
    Property("headers", LISTS, "All headers, keyed by lowercase name; repeated headers become arrays."),
    Property("envelope", OBJECT, "The parts of the envelope sender address.", properties=_ADDRESS_PARTS),
    Property("recipient", OBJECT, "The parts of the recipient address.", properties=_ADDRESS_PARTS),
    Property("text", TEXT, "The text bodies, concatenated; requires `smtp-parse: full` or `parse-full`."),
    Property("html", TEXT, "The HTML bodies, concatenated and not sanitized; requires full parsing."),
    Property("attachments", OBJECTS, "All other MIME parts; requires full parsing.", properties=_ATTACHMENT),
    Property("truncated", BOOLEAN, "True if text, parts or nesting levels were omitted because of size limits."),
)

DSN = (
    Property(
        "notify",
        {"type": "string", "pattern": f"^(NEVER|{_NOTIFY_ON}(,{_NOTIFY_ON})*)$"},
        "When to send a DSN: `NEVER`, or a comma-separated list of `SUCCESS`, `FAILURE` and `DELAY`.",
    ),
    Property("ret", string_enum(("FULL", "HDRS")), "Whether a DSN includes the full message or only its headers."),
    Property("orcpt", TEXT, "The original recipient with its address type: `rfc822;grace@example.com`."),
    Property("envid", TEXT, "The sender's envelope ID."),
)
"""The ``dsn`` property of inbox and outbox messages."""

_AUTH_RESULT = string_enum(("none", "pass", "fail", "softfail", "neutral", "policy", "temperror", "permerror"))
_POLICY = string_enum(("none", "quarantine", "reject"))

_CHECK = (
    Property("spf", _AUTH_RESULT, "The SPF result for the client IP and envelope sender (RFC 8601 §2.7.2)."),
    Property("smtp.mailfrom", TEXT, "SPF: the envelope sender; empty for the null sender."),
    Property("smtp.helo", TEXT, "SPF: the client's EHLO or HELO name."),
    Property(
        "explanation", TEXT, "SPF: why this result was reached; for `fail`, the domain's published explanation, if any."
    ),
    Property("helo-spf", _AUTH_RESULT, "SPF: the separate result for the EHLO or HELO name."),
    Property(
        "dkim", _AUTH_RESULT, "The result for one DKIM signature (RFC 8601 §2.7.1); `none` if the message is unsigned."
    ),
    Property("domain", TEXT, "DKIM: the signing domain (`d=`)."),
    Property("selector", TEXT, "DKIM: the selector (`s=`)."),
    Property("header.i", TEXT, "DKIM: the signing identity (`i=`)."),
    Property("header.b", TEXT, "DKIM: the start of `b=`, which identifies the signature (RFC 6008)."),
    Property("algorithm", TEXT, "DKIM: the algorithm (`a=`)."),
    Property("dmarc", _AUTH_RESULT, "The DMARC result for the From domain (RFC 9989)."),
    Property("header.from", TEXT, "DMARC: the From domain, in ASCII (Punycode) form."),
    Property("policy", _POLICY, "DMARC: the domain's published policy."),
    Property("disposition", _POLICY, "DMARC: the policy for this message; enforced only with `smtp-check-reject`."),
    Property(
        "aligned",
        OBJECT,
        "DMARC: which checks passed in alignment with the From domain.",
        properties=(
            Property("spf", BOOLEAN, "Whether SPF passed and is aligned.", True),
            Property("dkim", BOOLEAN, "Whether a DKIM signature passed and is aligned.", True),
        ),
    ),
    Property("arc", _AUTH_RESULT, "The result of ARC chain validation (RFC 8617)."),
    Property("instances", COUNT, "ARC: the number of ARC sets."),
    Property("oldest-pass", COUNT, "ARC: the oldest set whose message signature, and all later ones, still verify."),
    Property("sealers", TEXTS, "ARC: the sealing domains (`d=`), oldest first."),
    Property("iprev", _AUTH_RESULT, "The forward-confirmed reverse DNS result for the client IP (RFC 8601 §2.7.3)."),
    Property("policy.iprev", TEXT, "iprev: the client IP."),
    Property("name", TEXT, "iprev: the reverse DNS name, if any."),
    Property(
        "spam", string_enum(("spam", "ham", "none", "temperror")), "The spam filter's verdict; `none` if unchecked."
    ),
    Property("score", {"type": "number"}, "spam: the score."),
    Property("threshold", {"type": "number"}, "spam: the score at which a message is spam."),
    Property("rules", TEXTS, "spam: the names of up to 100 matching rules."),
    Property("engine", string_enum(("spamassassin", "rspamd")), "spam: the filter used."),
    Property("action", TEXT, "spam: the action that Rspamd recommends."),
    Property("reason", TEXT, "The reason for the result."),
)

STAGES = ("mail", "rcpt", "data", "content", "hook", "check")
"""The stages at which a message can be rejected."""

#: The properties that the SMTP server adds, apart from the content.
_RECEIVED = (
    Property("received", TIME, "When the message was fully received, in UTC.", True),
    Property("hostname", TEXT, "mtaq's hostname in the SMTP session.", True),
    Property("connection", OBJECT, "The SMTP session, if the message arrived over SMTP.", False, _CONNECTION),
    Property("spool", OBJECT, "The spool file that the message came from, if any.", False, _SPOOL),
    Property("http", OBJECT, "The API request that the message came from, if any.", False, _HTTP),
    Property("size", COUNT, "The size in bytes as received, without mtaq's `Received:` header.", True),
    Property("body", string_enum(get_args(Body)), "The BODY parameter of MAIL FROM.", True),
    Property("smtputf8", {"const": True}, "Present if the client requested SMTPUTF8."),
    Property("requiretls", {"const": True}, "Present if the client requested REQUIRETLS (RFC 8689)."),
    Property("ips", TEXTS, "The source IPs for delivery, from `x-mq-ip` headers or the mapped local address."),
    Property("tags", TEXTS, "The tags from `smtp-tags` and `x-mq-tag` headers."),
    Property("dsn", OBJECT, "The DSN parameters that the sender gave, if any (RFC 3461).", properties=DSN),
    Property("checks", OBJECTS, "The `smtp-check` results: one object per check or DKIM signature.", False, _CHECK),
)

_REFUSED = (
    Property("code", {"type": "integer", "minimum": 500, "maximum": 599}, "The SMTP reply code.", True),
    Property("status", TEXT, "The enhanced status code; empty if the reply had none.", True),
    Property("reason", TEXT, "The reason, in more detail than the client received.", True),
    Property(
        "stage",
        string_enum(STAGES),
        "The stage that rejected the message: an SMTP command, content validation, a hook or an `smtp-check` check.",
        True,
    ),
)

ONCE_PER_MAIL = (
    Property("mtaq:transaction-id", TEXT, "The ID of the mail, which the copies for all its recipients share."),
    Property(
        "mtaq:first",
        BOOLEAN,
        "True for one copy of the mail in each queue; see [once per mail](../guide/decisions.md#once-per-mail).",
    ),
)

INBOX: tuple[Property, ...] = (
    Property("message-id", MESSAGE_ID, "`<server-id>.<time-ordered id>.<n>`, unique per recipient.", True),
    Property("recipient", TEXT, "The recipient; empty if the message was rejected before any RCPT.", True),
    Property("envelope", TEXT, "The envelope sender; empty for the null sender.", True),
    *CONTENT,
    *STORED_HEADER,
    *_RECEIVED,
    *ONCE_PER_MAIL,
    Property("extracted", OBJECT, "The parsed message; `smtp-parse` sets how much is parsed.", properties=EXTRACTED),
    Property("refused", OBJECT, "Details of the permanent rejection; only in `rabbitmq-refused`.", properties=_REFUSED),
)
"""A received message. Unless it was rejected, it can be published to the outbox unchanged."""
