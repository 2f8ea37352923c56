"""Convert ``x-mq-*`` headers into JSON properties.

``extraction_mode`` decides which clients may use them, and ``mtaq.protocols.mime.mq_fields`` removes them from the
content. Reserved names are ignored. Any other invalid header raises ``BadField``: guessing could misroute the message,
and an invalid property would otherwise be noticed only after acceptance.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime, timedelta
from typing import Any, Literal, NamedTuple, get_args

from mtaq.config import ReceiveOptions
from mtaq.config.values import choice, integer, parse_boolean, queue_name
from mtaq.model.address import format_address
from mtaq.model.dsn import parse_notify_keywords
from mtaq.model.errors import MtaqError
from mtaq.model.ip import parse_unmapped_ip
from mtaq.model.message import Security
from mtaq.model.reply import Reply, reply
from mtaq.model.times import format_time, parse_time
from mtaq.protocols.mime.mq_fields import PREFIX, parse_mq_field, split_mq_fields
from mtaq.protocols.mime.words import decode_words
from mtaq.protocols.smtp.grammar import parse_reverse_path
from mtaq.receive.message import InboxRecipient

#: Per-message limits on header count, total size and name length.
MAX_HEADERS = 100
MAX_TOTAL_BYTES = 65_536
MAX_NAME_LENGTH = 64

_YEAR_S = 366 * 86_400

RESERVED = frozenset(
    (
        "mime", "mime-base64", "mime-header", "mime-header-base64", "key", "recipient", "recipients", "message-id",
        "received", "hostname", "connection",
        "spool", "size", "checks", "extracted", "results", "refused", "report", "seen", "dkim", "headers", "data",
        "body", "smtputf8", "requiretls", "copy-id", "parent-copy-id", "idempotency-scope",
    )
)  # fmt: skip
"""Properties that headers cannot set: session details, delivery state, and JSON-only structures."""

_INDIRECT_PROPERTIES = {
    "ips": "use x-mq-ip instead",
    "tags": "use x-mq-tag instead",
    "nextattempt": "use x-mq-delayed instead",
    "queues": "use x-mq-results-queue and related headers instead",
    "smarthost": "use x-mq-smarthost-hostname and related headers instead",
    "dsn": "use x-mq-dsn-notify and related headers instead",
}
"""Non-string properties that are set through other headers, with the error message for each."""

_is_property_name = re.compile(r"[a-z0-9][a-z0-9_.]*(?:-[a-z0-9_.]+)*").fullmatch
# Control characters, Unicode line separators, and surrogates.
_find_control_char = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]").search
_is_timestamp = re.compile(
    r"[0-9]{4}-[0-9]{2}-[0-9]{2}[ T][0-9]{2}:[0-9]{2}:[0-9]{2}(?:\.[0-9]{1,6})?(?:Z|[+-][0-9]{2}:[0-9]{2})?"
).fullmatch
_is_valid_host = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9_.:-]{0,253}[A-Za-z0-9_.])?").fullmatch
_is_orcpt = re.compile(r"[A-Za-z0-9-]{1,32};[^ ].*").fullmatch


class BadField(MtaqError):
    """An invalid ``x-mq-*`` header.

    Attributes:
        name: The full header name in lowercase, truncated if invalid.
        reason: What was expected; never includes the value.
    """

    def __init__(self, name: str, reason: str) -> None:
        super().__init__(f"{name}: {reason}")
        self.name = name
        self.reason = reason

    @property
    def reply(self) -> Reply:
        """The SMTP reply that rejects the message."""
        return reply(550, "5.6.0", str(self))


class Extraction(NamedTuple):
    """The result of extracting ``x-mq-*`` headers.

    Attributes:
        content: The content without them; the same object if there were none.
        properties: JSON properties for all recipients.
        ignored: Reserved names that were ignored; safe to log.
    """

    content: bytes
    properties: dict[str, Any]
    ignored: tuple[str, ...] = ()


def extraction_mode(options: ReceiveOptions, *, remote_ip: str, user: str | None) -> Literal["take", "strip", "leave"]:
    """Return whether a client's ``x-mq-*`` headers are applied, stripped, or left in place."""
    if options.smtp_extract == "false":
        return "leave"
    if options.smtp_extract == "true" or user is not None or options.smtp_extract_range.contains(remote_ip):
        return "take"
    return "strip"


def extract_properties(content: bytes, *, now: datetime, strict: bool = True) -> Extraction:
    """Remove the ``x-mq-*`` headers from *content* and parse them into properties.

    Args:
        content: The content as received.
        now: The base time for a relative ``x-mq-maxdelivertime``.
        strict: Whether ``x-mq-envelope`` needs strict syntax (``smtp-validate-address``).

    Raises:
        BadField: The headers are malformed, too numerous, or contradictory.
    """
    stripped_content, fields = split_mq_fields(content, MAX_HEADERS + 1)
    if not fields:
        return Extraction(content, {})
    builder = _PropertyBuilder(now, strict)
    for lines in fields:
        builder.add_header(lines)
    return Extraction(stripped_content, builder.build(), tuple(dict.fromkeys(builder.ignored)))


def merge_properties(
    shared_properties: Mapping[str, Any], recipients: Iterable[InboxRecipient], properties: Mapping[str, Any]
) -> tuple[dict[str, Any], list[InboxRecipient]]:
    """Merge the properties set by ``x-mq-*`` headers into the shared and per-recipient properties.

    Tags are appended. ``ips`` or ``pool`` replaces the mapped IP. Each ``dsn`` item overrides the MAIL or RCPT
    parameter and is stored per recipient.
    """
    merged_properties = {**shared_properties, **{name: value for name, value in properties.items() if name != "dsn"}}
    if "pool" in properties and "ips" not in properties:
        merged_properties.pop("ips", None)
    if "tags" in properties:
        merged_properties["tags"] = list(dict.fromkeys([*shared_properties.get("tags", ()), *properties["tags"]]))
    dsn = properties.get("dsn", {})
    return merged_properties, [_with_dsn(recipient, dsn) if dsn else recipient for recipient in recipients]


def _with_dsn(recipient: InboxRecipient, dsn: Mapping[str, Any]) -> InboxRecipient:
    return recipient._replace(
        properties={**recipient.properties, "dsn": {**recipient.properties.get("dsn", {}), **dsn}}
    )


class _PropertyBuilder:
    """Accumulates properties from headers."""

    def __init__(self, now: datetime, strict: bool) -> None:
        self._now = now
        self._strict = strict
        self._properties: dict[str, Any] = {}
        self._seen_names: set[str] = set()
        self._header_count = 0
        self._total_bytes = 0
        self.ignored: list[str] = []

    def add_header(self, lines: bytes) -> None:
        self._header_count += 1
        self._total_bytes += len(lines)
        if self._header_count > MAX_HEADERS or self._total_bytes > MAX_TOTAL_BYTES:
            raise BadField(
                _sanitize_header_name(lines),
                f"x-mq headers exceed the limit of {MAX_HEADERS} headers or {MAX_TOTAL_BYTES} bytes",
            )
        field = parse_mq_field(lines)
        name, safe_name = field.name, _sanitize_header_name(lines)
        if name is None:
            raise BadField(safe_name, "not a header field")
        if not _is_property_name(name) or len(name) > MAX_NAME_LENGTH:
            raise BadField(
                safe_name, f"expected a name of 1 to {MAX_NAME_LENGTH} letters, digits, _, . and single dashes"
            )
        if name in RESERVED:
            self.ignored.append(name)
            return
        if name in _INDIRECT_PROPERTIES:
            raise BadField(safe_name, _INDIRECT_PROPERTIES[name])
        spec = HEADER_SPECS.get(name) or _HeaderSpec((name,), lambda text, _: text, "")
        if name in self._seen_names and not spec.repeatable:
            raise BadField(safe_name, "given more than once")
        self._seen_names.add(name)
        self._set_property(spec, self._parse_value(spec, safe_name, field.value))

    def _parse_value(self, spec: _HeaderSpec, safe_name: str, value: bytes) -> Any:
        try:
            text = decode_words(value.decode("utf-8")).replace("\t", " ").strip(" ")
        except UnicodeDecodeError:
            raise BadField(safe_name, "expected UTF-8 or encoded-words") from None
        if _find_control_char(text):
            raise BadField(safe_name, "control characters are not allowed")
        try:
            return spec.parse(text, self)
        except (ValueError, OverflowError):
            raise BadField(safe_name, f"expected {spec.expected}") from None

    def _set_property(self, spec: _HeaderSpec, value: Any) -> None:
        parent = self._properties
        for name in spec.path[:-1]:
            parent = parent.setdefault(name, {})
        if not spec.repeatable:
            parent[spec.path[-1]] = value
            return
        values = parent.setdefault(spec.path[-1], [])
        if value not in values:
            values.append(value)

    def build(self) -> dict[str, Any]:
        smarthost = self._properties.get("smarthost")
        if smarthost is not None and "hostname" not in smarthost:
            raise BadField(f"{PREFIX}smarthost-{next(iter(smarthost))}", "requires x-mq-smarthost-hostname")
        return self._properties

    # Parsers that depend on the builder's settings.

    def parse_envelope(self, text: str) -> str:
        path = text[1:-1] if text.startswith("<") and text.endswith(">") else text
        return format_address(parse_reverse_path(path.encode(), strict=self._strict, smtputf8=True))

    def parse_deadline(self, text: str) -> str:
        if text.isdecimal():
            return format_time(self._now + timedelta(seconds=integer(1, 10 * _YEAR_S)(text)))
        return _parse_time(text)


class _HeaderSpec(NamedTuple):
    """A header's JSON path, parser, description of valid values, and whether it may repeat."""

    path: tuple[str, ...]
    parse: Callable[[str, _PropertyBuilder], Any]
    expected: str
    repeatable: bool = False


def _sanitize_header_name(lines: bytes) -> str:
    """Return a header's name, sanitized for use in an SMTP reply."""
    name = lines[: MAX_NAME_LENGTH + len(PREFIX)].partition(b":")[0].decode("latin-1").lower().strip()
    return re.sub("[^a-z0-9_.-]", "?", name)


def _make_stateless_parser(parse: Callable[[str], Any]) -> Callable[[str, _PropertyBuilder], Any]:
    return lambda text, _: parse(text)


def _make_text_parser(max_length: int) -> Callable[[str, _PropertyBuilder], str]:
    """Return a parser for non-empty text of up to *max_length* characters."""

    def parse(text: str, _: _PropertyBuilder) -> str:
        if not 1 <= len(text) <= max_length:
            raise ValueError
        return text

    return parse


def _make_pattern_parser(pattern: Callable[[str], object]) -> Callable[[str, _PropertyBuilder], str]:
    def parse(text: str, _: _PropertyBuilder) -> str:
        if not pattern(text):
            raise ValueError
        return text

    return parse


def _parse_time(text: str) -> str:
    if not _is_timestamp(text):
        raise ValueError
    return format_time(parse_time(text))


def _parse_retries(text: str) -> list[int]:
    intervals = [integer(0, _YEAR_S)(item.strip()) for item in text.split(",")]
    if len(intervals) > MAX_HEADERS:
        raise ValueError
    return intervals


def _parse_orcpt(text: str) -> str:
    """Parse an ORCPT value (RFC 3461 §4.2). A bare address is accepted for MailerQ compatibility."""
    if "@" in text and ";" not in text:
        text = f"{'rfc822' if text.isascii() else 'utf-8'};{text}"
    if len(text) > 500 or not _is_orcpt(text):
        raise ValueError
    return text


_EXPECTED_QUEUE = "a queue name of 1 to 255 bytes that does not start with amq."
_EXPECTED_BOOLEAN = "true, false, yes, no, 1 or 0"

HEADER_SPECS: Mapping[str, _HeaderSpec] = {
    "envelope": _HeaderSpec(("envelope",), lambda text, builder: builder.parse_envelope(text), "an address, or <>"),
    "ip": _HeaderSpec(
        ("ips",), _make_stateless_parser(lambda text: str(parse_unmapped_ip(text))), "an IP address", repeatable=True
    ),
    "pool": _HeaderSpec(("pool",), _make_text_parser(255), "a pool name of 1 to 255 characters"),
    "tag": _HeaderSpec(("tags",), _make_text_parser(255), "a tag of 1 to 255 characters", repeatable=True),
    "delayed": _HeaderSpec(
        ("nextattempt", "time"), _make_stateless_parser(_parse_time), "a time as YYYY-MM-DD HH:MM:SS, UTC"
    ),
    "maxdelivertime": _HeaderSpec(
        ("maxdelivertime",),
        lambda text, builder: builder.parse_deadline(text),
        "a time as YYYY-MM-DD HH:MM:SS, UTC, or a positive number of seconds",
    ),
    "maxattempts": _HeaderSpec(
        ("maxattempts",), _make_stateless_parser(integer(0, 1_000_000)), "a whole number from 0 to 1000000"
    ),
    "retries": _HeaderSpec(
        ("retries",),
        _make_stateless_parser(_parse_retries),
        f"up to {MAX_HEADERS} comma-separated intervals in seconds",
    ),
    "idempotency-key": _HeaderSpec(("idempotency-key",), _make_text_parser(1000), "1 to 1000 characters"),
    "inlinecss": _HeaderSpec(("inlinecss",), _make_stateless_parser(parse_boolean), _EXPECTED_BOOLEAN),
    "keepmime": _HeaderSpec(("keepmime",), _make_stateless_parser(parse_boolean), _EXPECTED_BOOLEAN),
    "priority": _HeaderSpec(("priority",), _make_stateless_parser(integer(0, 255)), "a whole number from 0 to 255"),
    "security": _HeaderSpec(
        ("security",), _make_stateless_parser(choice(*get_args(Security))), f"one of {', '.join(get_args(Security))}"
    ),
    "results-queue": _HeaderSpec(("queues", "results"), _make_stateless_parser(queue_name), _EXPECTED_QUEUE),
    "success-queue": _HeaderSpec(("queues", "success"), _make_stateless_parser(queue_name), _EXPECTED_QUEUE),
    "failure-queue": _HeaderSpec(("queues", "failure"), _make_stateless_parser(queue_name), _EXPECTED_QUEUE),
    "retry-queue": _HeaderSpec(("queues", "retry"), _make_stateless_parser(queue_name), _EXPECTED_QUEUE),
    "dsn-queue": _HeaderSpec(("queues", "dsn"), _make_stateless_parser(queue_name), _EXPECTED_QUEUE),
    "smarthost-hostname": _HeaderSpec(
        ("smarthost", "hostname"), _make_pattern_parser(_is_valid_host), "a host name or an IP address"
    ),
    "smarthost-port": _HeaderSpec(
        ("smarthost", "port"), _make_stateless_parser(integer(1, 65535)), "a whole number from 1 to 65535"
    ),
    "smarthost-username": _HeaderSpec(("smarthost", "username"), _make_text_parser(512), "1 to 512 characters"),
    "smarthost-password": _HeaderSpec(("smarthost", "password"), _make_text_parser(512), "1 to 512 characters"),
    "dsn-notify": _HeaderSpec(
        ("dsn", "notify"),
        _make_stateless_parser(lambda text: ",".join(parse_notify_keywords(text))),
        "NEVER, or a comma-separated list of FAILURE, DELAY and SUCCESS",
    ),
    "dsn-ret": _HeaderSpec(("dsn", "ret"), _make_stateless_parser(choice("FULL", "HDRS")), "FULL or HDRS"),
    "dsn-orcpt": _HeaderSpec(
        ("dsn", "orcpt"), _make_stateless_parser(_parse_orcpt), "a type and an address, such as rfc822;ada@example.com"
    ),
    "dsn-envid": _HeaderSpec(
        ("dsn", "envid"), _make_pattern_parser(re.compile("[!-~]{1,100}").fullmatch), "1 to 100 ASCII characters"
    ),
}
"""Known headers, without the ``x-mq-`` prefix. Any other name becomes a custom string property."""
