"""Build a MIME message from a structured ``mime`` object.

Property names follow MailerQ and ignore case, ``-`` and ``_``, so ``replyTo`` equals ``reply-to``. Unknown properties
are ignored, unless that would leave the message incomplete.
"""

from __future__ import annotations

import base64
import binascii
import mimetypes
import re
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from email.message import EmailMessage
from email.policy import SMTP
from functools import lru_cache
from typing import Any, NamedTuple

from mtaq.letters.mailboxes import mailboxes, named_mailbox, one_line
from mtaq.letters.texts import Filler, encoded
from mtaq.mime.edit import make_field
from mtaq.mime.received import date_text
from mtaq.model.errors import BadMessage

Fetch = Callable[[str], bytes]

_ADDRESSES = {"from": "From", "sender": "Sender", "replyto": "Reply-To", "to": "To", "cc": "Cc"}
#: Alternative names used by various MailerQ versions.
_SPELLINGS = {"textversion": "text", "content": "html", "htmlversion": "html", "extra": "headers"}
#: Headers that ``mime.headers`` cannot set.
_OURS = ("bcc", "mime-version", "message-id")
_is_field_name = re.compile(r"[!-9;-~]{1,76}").fullmatch
_charset = re.compile(r""";\s*charset\s*=\s*"?([\w.-]+)""", re.IGNORECASE)
_data_url = re.compile(r"data:([\w.+-]+/[\w.+-]+)?[^,]{0,200};base64,", re.IGNORECASE)

#: Attachments larger than this in total are re-encoded for each message.
_KEPT_BYTES = 1_000_000
_TEXT, _HTML = b"@text@", b"@html@"


class File(NamedTuple):
    """An attachment, or an inline image referenced with ``cid:``."""

    name: str
    media_type: str
    octets: bytes
    content_id: str
    charset: str


def compose(
    mime: Mapping[str, Any],
    filler: Filler,
    *,
    sender: str,
    recipient: str,
    now: datetime,
    identity: str,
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
    properties = _by_plain_names(mime)
    html, text = properties.get("html"), properties.get("text")
    for name, value in (("html", html), ("text", text)):
        if value is not None and not isinstance(value, str):
            raise BadMessage(f"mime.{name}: a string is expected; layout blocks are not supported")
    if properties.get("dkim"):
        raise BadMessage("mime.dkim: not supported; set dkim at the top level of the message")
    files = tuple(_files(properties.get("attachments"), filler, fetch))
    if html is None and text is None and not files:
        raise BadMessage("mime: text or html is required")
    fields = list(_fields(properties, filler, sender=sender, recipient=recipient))
    domain = fields[0][1].rpartition("@")[2].rstrip("> ")
    fields += [("Date", date_text(now)), ("Message-ID", f"<{identity}@{domain}>")]
    head = [
        make_field(name, one_line(value), where=f"mime.{name.lower()}", smtputf8=smtputf8) for name, value in fields
    ]
    return b"".join(head) + _body(
        None if text is None else filler.plain(text, "mime.text"),
        None if html is None else filler.html(html, "mime.html"),
        files,
    )


def _by_plain_names(mime: Mapping[str, Any]) -> dict[str, Any]:
    plain = ((name.lower().replace("-", "").replace("_", ""), value) for name, value in mime.items())
    return {_SPELLINGS.get(name, name): value for name, value in plain if value is not None}


def _fields(properties: Mapping[str, Any], filler: Filler, *, sender: str, recipient: str) -> Iterator[tuple[str, str]]:
    """Yield each header field with its value, ``From`` first."""
    given = {"from": sender, "to": recipient, **properties}
    for name, field in _ADDRESSES.items():
        if found := _mailboxes(given.get(name), filler, f"mime.{name}"):
            yield field, ", ".join(found)
        elif name == "from":
            raise BadMessage("mime.from: an address is missing")
    subject = given.get("subject", "")
    if not isinstance(subject, str):
        raise BadMessage("mime.subject: a string is expected")
    yield "Subject", filler.line(subject, "mime.subject")
    headers = given.get("headers") or {}
    if not isinstance(headers, Mapping):
        raise BadMessage("mime.headers: an object of names and values is expected")
    for name, values in headers.items():
        plain = name.lower()
        if _is_field_name(name) is None or plain in _OURS or plain.startswith("content-"):
            raise BadMessage(f"mime.headers: {name[:80]!r} cannot be set")
        if plain.replace("-", "") in (*_ADDRESSES, "subject", "date"):
            raise BadMessage(f"mime.headers.{name}: set mime.{plain}, or use the top-level `headers` property")
        for value in values if isinstance(values, list) else [values]:
            if not isinstance(value, str | int | float):
                raise BadMessage(f"mime.headers.{name}: a string is expected")
            yield name, filler.line(str(value), f"mime.headers.{name}")
    if ways := given.get("unsubscribe"):
        yield "List-Unsubscribe", ", ".join(_ways_out(ways, filler))


def _ways_out(value: Any, filler: Filler) -> Iterator[str]:
    """Format addresses and URLs for ``List-Unsubscribe`` (RFC 2369)."""
    for way in value if isinstance(value, list) else [value]:
        if not isinstance(way, str):
            raise BadMessage("mime.unsubscribe: an address or a link is expected")
        plain = filler.line(way, "mime.unsubscribe").strip("<> ")
        yield f"<{plain}>" if ":" in plain else f"<mailto:{plain}>"


def _mailboxes(value: Any, filler: Filler, where: str) -> list[str]:
    """Render a string, an object with ``name`` and ``address``, or an array of either, as mailboxes."""
    if isinstance(value, list):
        return [mailbox for item in value for mailbox in _mailboxes(item, filler, where)]
    if isinstance(value, Mapping):
        name, address = value.get("name") or "", value.get("address") or value.get("email")
        if not isinstance(name, str) or not isinstance(address, str):
            raise BadMessage(f"{where}: name and address are expected")
        return [named_mailbox(filler.line(name, where), filler.line(address, where), where)]
    if value is None or value == "":
        return []
    if not isinstance(value, str):
        raise BadMessage(f"{where}: an address is expected")
    return mailboxes(filler.addresses(value, where), where)


def _files(value: Any, filler: Filler, fetch: Fetch | None) -> Iterator[File]:
    if not isinstance(value, list):
        if value:
            raise BadMessage("mime.attachments: an array is expected")
        return
    for number, item in enumerate(value):
        where = f"mime.attachments[{number}]"
        if not isinstance(item, Mapping):
            raise BadMessage(f"{where}: an object is expected")
        name, content_id, given = (one_line(_text(item, key, where)) for key in ("name", "cid", "type"))
        name = filler.line(name, where)
        media_type = given.partition(";")[0].strip() or mimetypes.guess_type(name)[0] or "application/octet-stream"
        charset = "utf-8" if item.get("text") is not None else "".join(_charset.findall(given)[:1])
        if re.fullmatch(r"(?!multipart|message)[\w.+-]+/[\w.+-]+", media_type) is None:
            media_type = "application/octet-stream"
        if not media_type.startswith("text/"):
            charset = ""
        yield File(name or "attachment", media_type, _octets(item, where, fetch), content_id.strip("<> "), charset)


def _text(item: Mapping[str, Any], key: str, where: str) -> str:
    value = item.get(key)
    if value is not None and not isinstance(value, str):
        raise BadMessage(f"{where}.{key}: a string is expected")
    return value or ""


def _octets(item: Mapping[str, Any], where: str, fetch: Fetch | None) -> bytes:
    if key := _text(item, "key", where):
        if fetch is None:
            raise BadMessage(f"{where}.key: there is no message store")
        return fetch(key)
    if item.get("text") is not None:
        return _text(item, "text", where).encode("utf-8", "replace")
    if item.get("data") is None:
        reason = "url is not supported; put the content in data" if "url" in item else "data or text is missing"
        raise BadMessage(f"{where}: {reason}")
    data = _data_url.sub("", _text(item, "data", where), count=1)
    try:
        return base64.b64decode("".join(data.split()), validate=True)
    except (binascii.Error, ValueError) as error:
        raise BadMessage(f"{where}.data: base64 is expected; use text for plain text") from error


def _body(text: str | None, html: str | None, files: tuple[File, ...]) -> bytes:
    """Return the MIME headers and body. The texts are inserted into a skeleton shared by the whole mailing."""
    text = "" if text is None and html is None else text
    texts = {mark: encoded(part) for mark, part in ((_TEXT, text), (_HTML, html)) if part is not None}
    make = _kept_frame if sum(len(file.octets) for file in files) <= _KEPT_BYTES else _frame
    rest, pieces = make(tuple((mark, encoding) for mark, (encoding, _) in texts.items()), files), []
    for mark, (_, octets) in texts.items():
        before, _, rest = rest.partition(mark + b"\r\n")
        pieces += [before, octets]
    return b"".join([*pieces, rest])


def _frame(texts: tuple[tuple[bytes, str], ...], files: tuple[File, ...]) -> bytes:
    """Build the MIME structure, with placeholders for the text bodies."""
    message = EmailMessage(policy=SMTP.clone(cte_type="7bit"))
    part = message
    for mark, encoding in texts:
        subtype = "html" if mark == _HTML else "plain"
        if part is message and "Content-Type" not in message:
            message.set_content(mark.decode(), subtype=subtype)
        else:
            message.add_alternative(mark.decode(), subtype=subtype)
        part = next(each for each in message.walk() if each.get_content_subtype() == subtype)
        part.replace_header("Content-Transfer-Encoding", encoding)
    shown = [file for file in files if file.content_id and part.get_content_subtype() == "html"]
    for file in (*shown, *(file for file in files if file not in shown)):
        about: dict[str, Any] = {"filename": file.name, "params": {"charset": file.charset} if file.charset else None}
        if file in shown:
            about |= {"cid": f"<{file.content_id}>", "disposition": "inline"}
        add = part.add_related if file in shown else message.add_attachment
        add(file.octets, *file.media_type.split("/"), **about)
    return message.as_bytes()


_kept_frame = lru_cache(maxsize=16)(_frame)
