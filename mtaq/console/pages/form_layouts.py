"""The order, labels and placeholders of the fields in the console's rule forms."""

from __future__ import annotations

from typing import NamedTuple


class FieldLabel(NamedTuple):
    """The label, placeholder and width of the form field for one command-line argument.

    Attributes:
        placeholder: An example, or the meaning of an empty field.
        is_wide: Whether the field takes a full row.
    """

    name: str
    label: str
    placeholder: str = ""
    is_wide: bool = False


class FormLayout(NamedTuple):
    """The main and advanced fields of a rule form.

    Arguments that are not listed become advanced fields, with labels derived from their names.
    """

    main: tuple[FieldLabel, ...]
    advanced: tuple[FieldLabel, ...] = ()


#: These two are not arguments: ``from`` sets ``source`` or ``pool``, and ``to`` sets ``domain`` or ``site``.
_FROM = FieldLabel("from", "Source IP or pool", "any")
_TO = FieldLabel("to", "Destination", "any")

_EXPIRES_LABEL = FieldLabel("expires_at", "Expires", "never, or 2h, 7d")
_REASON = FieldLabel("reason", "Reason", "optional", is_wide=True)
_TAG = FieldLabel("tag", "Tag", "any")
_SENDER_DOMAIN = FieldLabel("sender_domain", "Sender domain", "any")
_POSITION = FieldLabel("position", "Evaluation order", "100")
_RECIPIENTS = FieldLabel("pattern", "Recipient address or domain", "ann@example.com", is_wide=True)
_REPLY_CODE = FieldLabel("code", "Reply code", "any")
_REPLY_STATUS = FieldLabel("status", "Enhanced status code", "any")
_REPLY_TEXT = FieldLabel("text", "Reply text (regular expression)", "any", is_wide=True)
_ADD_TAGS = FieldLabel("add_tags", "Add tags", "one per line")
_PROPERTIES = FieldLabel("properties", "Set properties", "name=value, one per line", is_wide=True)
_CONNECTIONS = FieldLabel("connections", "Concurrent connections", "not set")
_MESSAGE_RATE = FieldLabel("messages_per_minute", "Messages per minute", "not set")
_OTHER_LIMITS = (
    FieldLabel("messages_burst", "Burst (messages)"),
    FieldLabel("bytes_per_minute", "Bytes per minute"),
    FieldLabel("connections_per_minute", "New connections per minute"),
    FieldLabel("messages_per_connection", "Messages per connection"),
    FieldLabel("ready_messages", "Messages buffered in memory"),
)

# fmt: off
FORM_LAYOUTS = {
    "throttles": FormLayout(
        (_TO, _CONNECTIONS, _MESSAGE_RATE, _FROM, _EXPIRES_LABEL, _REASON),
        (*_OTHER_LIMITS, FieldLabel("together", "Share the limits across", "nothing")),
    ),
    "warm_ups": FormLayout(
        (
            _FROM._replace(placeholder="192.0.2.10"), FieldLabel("starts_on", "First day", "today"), _TO,
            FieldLabel("steps", "Daily caps", "50,100,200"), _EXPIRES_LABEL, _REASON,
        ),
        (
            FieldLabel("first", "First day's cap", "instead of daily caps"),
            FieldLabel("growth", "Daily growth factor", "1.5"), FieldLabel("final_cap", "Final daily cap"),
            FieldLabel("then_unlimited", "Remove the cap after the last day"),
        ),
    ),
    "pauses": FormLayout(
        (
            FieldLabel("all", "Pause all mail"), _TO, _TAG, _SENDER_DOMAIN, _FROM, FieldLabel("route", "Route", "any"),
            _EXPIRES_LABEL, _REASON,
        )
    ),
    "routes": FormLayout(
        (
            FieldLabel("name", "Route name", "newsletter"), FieldLabel("provider", "Provider preset", "none"),
            FieldLabel("hosts", "Smarthosts, in order of preference", "smtp.example.com:587", is_wide=True),
            FieldLabel("direct", "Deliver directly to MX hosts instead"),
            FieldLabel("username", "Username", "none"), FieldLabel("password", "Password"),
            FieldLabel("domains", "Recipient domains", "one per line"),
            FieldLabel("sites", "Recipients' MX hosts", "one per line, like *.google.com"),
            FieldLabel("senders", "Senders", "one per line"), FieldLabel("tags", "Tags", "one per line"),
            FieldLabel("security", "TLS level", "default"), _REASON,
        ),
        (
            FieldLabel("lmtp", "LMTP server or socket, instead of smarthosts", "none"),
            FieldLabel("fallback", "Fallback route", "none"),
            FieldLabel("replace_sender", "Replace the sender with", "unchanged"),
            FieldLabel("signed_return_path", "The smarthost accepts signed return paths"),
            FieldLabel("oauth2_tenant", "Microsoft 365 tenant"), FieldLabel("oauth2_client_id", "OAuth2 client ID"),
            FieldLabel("oauth2_client_secret", "OAuth2 client secret"),
            FieldLabel("oauth2_refresh_token", "OAuth2 refresh token"),
            FieldLabel("oauth2_token_url", "OAuth2 token URL", "the provider's", is_wide=True),
            FieldLabel("oauth2_scope", "OAuth2 scope", "the provider's"), _EXPIRES_LABEL,
            FieldLabel("oauth2_token_file", "OAuth2 token file (command line only)", is_wide=True),
            FieldLabel("allow_plaintext_auth", "Send the password even without TLS"),
        ),
    ),
    "flood_patterns": FormLayout(
        (
            _TO, _REPLY_CODE, _REPLY_STATUS, _REPLY_TEXT, FieldLabel("pause_s", "Pause for", "no pause, or 10m"),
            FieldLabel("limits_s", "Then limit for", "no limit, or 1h"), _CONNECTIONS, _MESSAGE_RATE, _REASON,
        ),
        (_FROM, _POSITION, *_OTHER_LIMITS, _EXPIRES_LABEL, FieldLabel("one_for_sources", "Apply to all source IPs")),
    ),
    "response_patterns": FormLayout(
        (
            _TO, _REPLY_CODE, _REPLY_STATUS, _REPLY_TEXT, FieldLabel("action", "Action", "default"),
            FieldLabel("delay_s", "Retry delay", "default"), _REASON,
        ),
        (_FROM, _TAG, FieldLabel("state", "SMTP stage", "any"), _POSITION, _ADD_TAGS, _EXPIRES_LABEL, _PROPERTIES),
    ),
    "rewrite_rules": FormLayout(
        (
            FieldLabel("recipient", "Recipient pattern", "any"),
            FieldLabel("new_recipient", "New recipient", "unchanged"),
            FieldLabel("envelope", "Sender pattern", "any"), FieldLabel("new_envelope", "New sender", "unchanged"),
            _TAG, _EXPIRES_LABEL, _PROPERTIES, _REASON,
        ),
        (
            FieldLabel("kind", "Pattern type", "default"), _POSITION, _ADD_TAGS,
            FieldLabel("remove_tags", "Remove tags", "one per line"), FieldLabel("is_last", "Skip later rules"),
        ),
    ),
    "suppressions": FormLayout((_RECIPIENTS, _SENDER_DOMAIN, _TAG, _EXPIRES_LABEL, _REASON)),
    "forced_errors": FormLayout(
        (
            _RECIPIENTS, _SENDER_DOMAIN, _TAG, _REPLY_CODE._replace(placeholder="550"),
            _REPLY_STATUS._replace(placeholder="5.0.0"), FieldLabel("text", "Reply text", "refused by the operator"),
            _EXPIRES_LABEL, _REASON,
        )
    ),
    "sources": FormLayout(
        (FieldLabel("ip", "Source IP", "192.0.2.10"), FieldLabel("ehlo_name", "EHLO name", "mail.example.com")),
        (
            FieldLabel("proxy", "SOCKS5 proxy", "none"), FieldLabel("username", "Proxy username", "none"),
            FieldLabel("password", "Proxy password"),
        ),
    ),
    "pools": FormLayout(
        (
            FieldLabel("name", "Pool name", "bulk"), _EXPIRES_LABEL,
            FieldLabel("members", "Source IPs, with optional weights", "192.0.2.10 192.0.2.11=3", is_wide=True),
            _REASON,
        )
    ),
    "tls_levels": FormLayout((_TO, FieldLabel("level", "TLS level"), _EXPIRES_LABEL, _REASON)),
    "dns_overrides": FormLayout(
        (
            FieldLabel("domain", "Recipient domain", "example.com"), _EXPIRES_LABEL,
            FieldLabel("hosts", "Deliver to these hosts", "mail.example.com [2001:db8::1]:2525", is_wide=True),
            _REASON,
        )
    ),
    "blocks": FormLayout((FieldLabel("network", "IP address or network", "192.0.2.0/24"), _EXPIRES_LABEL, _REASON)),
    "local_addresses": FormLayout(
        (
            FieldLabel("pattern", "Address or pattern", "*@example.com"),
            FieldLabel("kind", "Pattern type", "automatic"), FieldLabel("comment", "Comment", "optional", is_wide=True),
        )
    ),
    "sender_permissions": FormLayout(
        (
            FieldLabel("user", "SMTP AUTH user", "ada, or * for all"),
            FieldLabel("token", "Or API token", "shop, or * for all"),
            FieldLabel("allowed_senders", "Allowed senders", "any; one address or domain per line", is_wide=True),
            FieldLabel("per_hour", "Recipients per hour", "unlimited"),
            FieldLabel("per_day", "Recipients per day", "unlimited"), _EXPIRES_LABEL, _REASON,
        ),
        (FieldLabel("allowed_properties", "Allowed routing properties", "none; one per line", is_wide=True),),
    ),
}
"""The layout of each rule type's editor."""

TEST_LABELS = {
    label.name: label
    for label in (
        FieldLabel("source", "Source IP", "any"), FieldLabel("pools", "Pools", "one per line"),
        FieldLabel("domain", "Recipient domain", "example.com"), FieldLabel("site", "MX host", "any"),
        FieldLabel("text", "Reply text", "try again later"), FieldLabel("code", "Reply code", "421"),
        FieldLabel("status", "Enhanced status code", "4.7.0"),
        FieldLabel("addresses", "Addresses", "ann@example.com", is_wide=True),
        FieldLabel("recipient", "Recipient", "ann@example.com"), FieldLabel("envelope", "Envelope sender", "<>"),
        FieldLabel("tags", "Tags", "one per line"), FieldLabel("user", "SMTP AUTH user"),
        FieldLabel("token", "API token"), FieldLabel("sender", "Envelope sender", "me@example.org"),
    )
}
"""The labels of the test forms' fields, by argument."""
# fmt: on
