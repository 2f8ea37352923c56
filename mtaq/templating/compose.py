"""Build a MIME message from a structured ``mime`` object.

Property names follow MailerQ and ignore case, ``-`` and ``_``, so ``replyTo`` equals ``reply-to``. Unknown properties
are rejected, because a misspelled one would otherwise be missing from the message.
"""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from datetime import datetime
from difflib import get_close_matches
from email.message import EmailMessage
from email.policy import SMTP
from functools import lru_cache
from typing import Any, NamedTuple

from mtaq.model.errors import BadMessage
from mtaq.protocols.mime.edit import make_field
from mtaq.protocols.mime.entity import MAX_PARTS, parse_parameters
from mtaq.protocols.mime.media_types import guess_media_type
from mtaq.protocols.mime.received import format_header_date
from mtaq.protocols.mime.words import decode_words
from mtaq.templating.mailboxes import decode_address_header, format_mailbox, parse_mailboxes, to_single_line
from mtaq.templating.texts import TextRenderer, encode_body_text, quote_url

Fetch = Callable[[str], bytes]

_ADDRESS_HEADERS = {"from": "From", "sender": "Sender", "replyto": "Reply-To", "to": "To", "cc": "Cc"}
#: Alternative names used by various MailerQ versions.
_ALIASES = {"textversion": "text", "content": "html", "htmlversion": "html", "extra": "headers"}
_PROPERTIES = (
    *_ADDRESS_HEADERS,
    "bcc",  # never a header; see ``render_bcc``
    "subject",
    "text",
    "html",
    "headers",
    "unsubscribe",
    "oneclick",
    "attachments",
    "data",
    "dkim",
)
#: MailerQ properties that have no effect here.
_IGNORED_PROPERTIES = (
    "attributes", "background", "css", "description", "font", "force", "name", "rewrite", "tracking", "version",
)  # fmt: skip
_ATTACHMENT_PROPERTIES = ("name", "type", "cid", "data", "text", "key", "url")
_ATTACHMENT_ALIASES = {"filename": "name", "contenttype": "type", "contentid": "cid"}
#: Headers that ``mtaq.protocols.mime.headers`` cannot set.
_RESERVED_HEADERS = ("bcc", "mime-version", "message-id")
_is_field_name = re.compile(r"[!-9;-~]{1,76}").fullmatch
_is_parameter_name = re.compile(r"[a-z0-9_.-]+").fullmatch
_DATA_URL_PREFIX = re.compile(r"data:([\w.+-]+/[\w.+-]+)?[^,]{0,200};base64,", re.IGNORECASE)

#: Attachments larger than this in total are re-encoded for each message.
_MAX_CACHED_BYTES = 1_000_000
_TEXT_PLACEHOLDER, _HTML_PLACEHOLDER = b"@text@", b"@html@"


class MimeAttachment(NamedTuple):
    """An attachment, or an inline image referenced with ``cid:``."""

    name: str
    media_type: str
    data: bytes
    content_id: str
    parameters: tuple[tuple[str, str], ...]


def compose_mime(
    mime: Mapping[str, Any],
    renderer: TextRenderer,
    *,
    sender: str,
    recipient: str,
    now: datetime,
    id_left: str,
    smtputf8: bool = False,
    fetch: Fetch | None = None,
) -> bytes:
    """Build the message that *mime* describes.

    Args:
        sender: The default ``From`` address.
        recipient: The default ``To`` address.
        now: The value of ``Date``.
        id_left: The left side of ``Message-ID``: unique per message and stable across attempts.
        smtputf8: Whether headers may contain UTF-8.
        fetch: Reads a key from the message store; ``None`` if there is no store.

    Raises:
        BadMessage: A property is missing or invalid; the error names it.
    """
    properties = _normalize_keys(mime)
    _reject_unknown_properties(properties, (*_PROPERTIES, *_IGNORED_PROPERTIES), "mime")
    html, text = properties.get("html"), properties.get("text")
    for name, value in (("html", html), ("text", text)):
        if value is not None and not isinstance(value, str):
            raise BadMessage(f"mime.{name}: expected a string; layout blocks are not supported")
    if properties.get("dkim"):
        raise BadMessage("mime.dkim: not supported; set dkim at the top level of the message")
    files = tuple(_parse_attachments(properties.get("attachments"), renderer, fetch))
    if html is None and text is None and not files:
        raise BadMessage("mime: the 'text' or 'html' property is required")
    fields = list(_render_headers(properties, renderer, sender=sender, recipient=recipient))
    domain = fields[0][1].rpartition("@")[2].rstrip("> ")
    fields += [("Date", format_header_date(now)), ("Message-ID", f"<{id_left}@{domain}>")]
    header_lines = [
        make_field(name, to_single_line(value), location=f"mime.{name.lower()}", smtputf8=smtputf8)
        for name, value in fields
    ]
    return b"".join(header_lines) + _build_body(
        None if text is None else renderer.render_text(text, "mime.text"),
        None if html is None else renderer.render_html(html, "mime.html"),
        files,
    )


def render_bcc(mime: Mapping[str, Any], renderer: TextRenderer) -> list[str]:
    """Return the bare addresses in ``bcc``. Raises ``BadMessage`` if one is invalid."""
    mailboxes = _render_mailboxes(_normalize_keys(mime).get("bcc") or None, renderer, "mime.bcc")
    return [mailbox.rpartition("<")[2].removesuffix(">") for mailbox in mailboxes if "@" in mailbox]


def remove_bcc(mime: Mapping[str, Any]) -> dict[str, Any]:
    """Return *mime* without ``bcc``."""
    return {name: value for name, value in mime.items() if _normalize_key(name) != "bcc"}


def has_property(mime: Mapping[str, Any], name: str) -> bool:
    """Return whether *mime* sets a property, in any spelling."""
    return name in _normalize_keys(mime)


def _normalize_key(name: str) -> str:
    return name.lower().replace("-", "").replace("_", "")


def _normalize_keys(mime: Mapping[str, Any]) -> dict[str, Any]:
    normalized_items = ((_normalize_key(name), value) for name, value in mime.items())
    return {_ALIASES.get(name, name): value for name, value in normalized_items if value is not None}


def _reject_unknown_properties(properties: Mapping[str, Any], known_names: Collection[str], location: str) -> None:
    for name in properties:
        if name not in known_names:
            hint = "".join(f"; did you mean {match}?" for match in get_close_matches(name[:80], known_names, 1))
            raise BadMessage(f"{location}: unknown property {name[:80]!r}{hint}")


def _render_headers(
    properties: Mapping[str, Any], renderer: TextRenderer, *, sender: str, recipient: str
) -> Iterator[tuple[str, str]]:
    """Yield the name and value of each header, ``From`` first."""
    merged_properties = {"from": sender, "to": recipient, **properties}
    for name, field in _ADDRESS_HEADERS.items():
        if addresses := _render_mailboxes(merged_properties.get(name), renderer, f"mime.{name}"):
            yield field, ", ".join(addresses)
        elif name == "from":
            raise BadMessage("mime.from: a sender address is required")
    subject = merged_properties.get("subject", "")
    if not isinstance(subject, str):
        raise BadMessage("mime.subject: expected a string")
    yield "Subject", renderer.render_field("Subject", subject, "mime.subject")
    headers = merged_properties.get("headers") or {}
    if not isinstance(headers, Mapping):
        raise BadMessage("mime.headers: expected an object that maps header names to values")
    for name, values in headers.items():
        lowercase_name = name.lower()
        if _is_field_name(name) is None or lowercase_name in _RESERVED_HEADERS or lowercase_name.startswith("content-"):
            raise BadMessage(f"mime.headers: {name[:80]!r} cannot be set")
        if lowercase_name.replace("-", "") in (*_ADDRESS_HEADERS, "subject", "date"):
            raise BadMessage(f"mime.headers.{name}: set mime.{lowercase_name}, or use the top-level `headers` property")
        for value in values if isinstance(values, list) else [values]:
            if not isinstance(value, str | int | float):
                raise BadMessage(f"mime.headers.{name}: expected a string")
            yield name, renderer.render_field(name, str(value), f"mime.headers.{name}")
    uris = list(_format_unsubscribe_uris(merged_properties.get("unsubscribe") or [], renderer))
    if uris:
        yield "List-Unsubscribe", ", ".join(uris)
    if (is_one_click := merged_properties.get("oneclick")) not in (None, False):
        if is_one_click is not True or not any(uri.lower().startswith("<https://") for uri in uris):
            raise BadMessage("mime.oneclick: expected true or false; true requires an https URL in mime.unsubscribe")
        yield "List-Unsubscribe-Post", "List-Unsubscribe=One-Click"  # RFC 8058 §3.1


def _format_unsubscribe_uris(value: Any, renderer: TextRenderer) -> Iterator[str]:
    """Format addresses and URLs for ``List-Unsubscribe`` (RFC 2369)."""
    for target in value if isinstance(value, list) else [value]:
        if not isinstance(target, str):
            raise BadMessage("mime.unsubscribe: expected an email address or a URL")
        uri = quote_url(renderer.render_header(target, "mime.unsubscribe").strip("<> "))
        yield f"<{uri}>" if ":" in uri else f"<mailto:{uri}>"


def _render_mailboxes(value: Any, renderer: TextRenderer, location: str) -> list[str]:
    """Render one mailbox or an array of them. A mailbox is a string, or an object with ``name`` and ``address``."""
    if isinstance(value, list):
        return [mailbox for item in value for mailbox in _render_mailboxes(item, renderer, location)]
    if isinstance(value, Mapping):
        name, address = value.get("name") or "", value.get("address") or value.get("email")
        if not isinstance(name, str) or not isinstance(address, str):
            raise BadMessage(f"{location}: 'name' and 'address' must be strings")
        name = renderer.render_header(decode_words(name), location)
        return [format_mailbox(name, renderer.render_header(address, location), location)]
    if value is None or value == "":
        return []
    if not isinstance(value, str):
        raise BadMessage(f"{location}: expected an address")
    return parse_mailboxes(renderer.render_addresses(decode_address_header(value), location), location)


def _parse_attachments(value: Any, renderer: TextRenderer, fetch: Fetch | None) -> Iterator[MimeAttachment]:
    if not isinstance(value, list):
        if value:
            raise BadMessage("mime.attachments: expected an array")
        return
    if len(value) > MAX_PARTS:
        raise BadMessage(f"mime.attachments: at most {MAX_PARTS} are allowed")
    for index, item in enumerate(value):
        yield _parse_attachment(item, renderer, fetch, f"mime.attachments[{index}]")


def _parse_attachment(value: Any, renderer: TextRenderer, fetch: Fetch | None, location: str) -> MimeAttachment:
    if not isinstance(value, Mapping):
        raise BadMessage(f"{location}: expected an object")
    item = {
        _ATTACHMENT_ALIASES.get(_normalize_key(key), str(key)): field_value
        for key, field_value in value.items()
        if field_value is not None
    }
    _reject_unknown_properties(item, _ATTACHMENT_PROPERTIES, location)
    name, content_id, declared_type = (
        to_single_line(_get_string(item, key, location)) for key in ("name", "cid", "type")
    )
    # Mail clients decode encoded-words in file names, even after RFC 2231 decoding.
    name = renderer.render_header(decode_words(name), location).replace("=?", "=_")
    media_type = declared_type.partition(";")[0].strip() or guess_media_type(name)
    parameters = {
        key: to_single_line(text) for key, text in parse_parameters(declared_type).items() if _is_parameter_name(key)
    }
    if re.fullmatch(r"(?!multipart|message)[\w.+-]+/[\w.+-]+", media_type) is None:
        media_type, parameters = "application/octet-stream", {}
    if "text" in item and media_type.startswith("text/"):
        parameters["charset"] = "utf-8"
    data = _load_attachment_data(item, location, fetch)
    return MimeAttachment(name or "attachment", media_type, data, content_id.strip("<> "), tuple(parameters.items()))


def _get_string(item: Mapping[str, Any], key: str, location: str) -> str:
    value = item.get(key)
    if value is not None and not isinstance(value, str):
        raise BadMessage(f"{location}.{key}: expected a string")
    return value or ""


def _load_attachment_data(item: Mapping[str, Any], location: str, fetch: Fetch | None) -> bytes:
    if key := _get_string(item, "key", location):
        if fetch is None:
            raise BadMessage(f"{location}.key: no message store is configured")
        return fetch(key)
    if item.get("text") is not None:
        return _get_string(item, "text", location).encode("utf-8", "replace")
    if item.get("data") is None:
        reason = "url is not supported; put the content in data" if "url" in item else "data or text is missing"
        raise BadMessage(f"{location}: {reason}")
    data = _DATA_URL_PREFIX.sub("", _get_string(item, "data", location), count=1)
    try:
        return base64.b64decode("".join(data.split()), validate=True)
    except (binascii.Error, ValueError) as error:
        raise BadMessage(f"{location}.data: expected base64; use the 'text' property for plain text") from error


def _build_body(text: str | None, html: str | None, files: tuple[MimeAttachment, ...]) -> bytes:
    """Return the MIME headers and body.

    The text and HTML bodies are inserted into a MIME skeleton that is shared by the whole mailing.
    """
    text = "" if text is None and html is None else text
    texts = {
        placeholder: encode_body_text(part)
        for placeholder, part in ((_TEXT_PLACEHOLDER, text), (_HTML_PLACEHOLDER, html))
        if part is not None
    }
    build = _build_skeleton_cached if sum(len(file.data) for file in files) <= _MAX_CACHED_BYTES else _build_skeleton
    rest, pieces = build(tuple((placeholder, encoding) for placeholder, (encoding, _) in texts.items()), files), []
    for placeholder, (_, data) in texts.items():
        preceding_bytes, _, rest = rest.partition(placeholder + b"\r\n")
        pieces += [preceding_bytes, data]
    return b"".join([*pieces, rest])


def _build_skeleton(text_encodings: tuple[tuple[bytes, str], ...], files: tuple[MimeAttachment, ...]) -> bytes:
    """Build the MIME structure, with placeholders for the text bodies."""
    message = EmailMessage(policy=SMTP.clone(cte_type="7bit"))
    part = message
    for placeholder, encoding in text_encodings:
        subtype = "html" if placeholder == _HTML_PLACEHOLDER else "plain"
        if part is message and "Content-Type" not in message:
            message.set_content(placeholder.decode(), subtype=subtype)
        else:
            message.add_alternative(placeholder.decode(), subtype=subtype)
        part = next(candidate for candidate in message.walk() if candidate.get_content_subtype() == subtype)
        part.replace_header("Content-Transfer-Encoding", encoding)
    inline_files = [file for file in files if file.content_id and part.get_content_subtype() == "html"]
    for file in (*inline_files, *(file for file in files if file not in inline_files)):
        options: dict[str, Any] = {"filename": file.name, "params": dict(file.parameters)}
        if file in inline_files:
            options |= {"cid": f"<{file.content_id}>", "disposition": "inline"}
        attach = part.add_related if file in inline_files else message.add_attachment
        attach(file.data, *file.media_type.split("/"), **options)
    return message.as_bytes()


_build_skeleton_cached = lru_cache(maxsize=16)(_build_skeleton)
