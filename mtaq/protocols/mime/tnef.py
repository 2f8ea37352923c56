"""Extract the attachments and the body from TNEF containers, Outlook's ``winmail.dat`` (MS-OXTNEF).

``tnefparse`` trusts the counts in its input, so this module walks the objects, limits reads and opens embedded messages
itself. Malformed data is skipped and reported as incomplete rather than raised.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

from tnefparse import TNEF, TNEFObject
from tnefparse import properties as mapi
from tnefparse.codepage import Codepage
from tnefparse.mapi import IMESSAGE_SIG, decode_mapi

from mtaq.protocols.mime.charsets import decode, find_html_charset
from mtaq.protocols.mime.rtf import extract_rtf

MAX_BYTES = 32 * 1024 * 1024
MAX_ATTACHMENTS = 1_000
MAX_DEPTH = 3
#: Compressed RTF expands up to eight times, and is decoded in Python.
MAX_RTF_BYTES = 256 * 1024

_TNEF_SIGNATURE = b"\x78\x9f\x3e\x22"
_MAX_OBJECTS = 10_000
_MAX_PROPERTIES = 1_000
_MAX_READS = 20_000
_OBJECT_HEADER_BYTES = 9
_MIN_OBJECT_BYTES = 12

_is_media_type = re.compile("[!-.0-~]{1,80}/[!-.0-~]{1,80}").fullmatch

# tnefparse logs every anomaly, including message content.
logging.getLogger("tnefparse").setLevel(logging.CRITICAL + 1)


class TnefAttachment(NamedTuple):
    """An attachment's filename, media type and content."""

    name: str
    media_type: str
    data: bytes


class _LimitExceeded(Exception):
    """The container may be valid, but is too costly to read. The text describes the limit."""

    def __init__(self, limit: int, unit: str) -> None:
        super().__init__(f"a winmail.dat with more than {limit:,} {unit}")


def is_tnef(media_type: str, data: bytes) -> bool:
    """Return whether a part is a TNEF container, based on its type and signature."""
    return data.startswith(_TNEF_SIGNATURE) and media_type.startswith("application/")


def unpack(data: bytes, depth: int = 0, *, limits: list[str] | None = None) -> tuple[list[TnefAttachment], bool]:
    """Return the attachments, including those of embedded messages, and whether the list is complete.

    Args:
        limits: Receives a description of each limit that was exceeded.
    """
    limits = [] if limits is None else limits
    if depth == MAX_DEPTH:
        limits.append(f"a winmail.dat with more than {MAX_DEPTH} levels of messages")
        return [], False
    codepage, raw_attachments, is_complete = "cp1252", list[dict[str, Any]](), True
    try:
        for tnef_object in _iter_objects(data):
            if tnef_object.name == TNEF.ATTOEMCODEPAGE:
                codepage = _read_codepage(tnef_object) or codepage
            elif tnef_object.name == TNEF.ATTATTACHRENDDATA:
                raw_attachments.append({})
            elif tnef_object.level == TNEF.LVL_ATTACHMENT and raw_attachments:
                raw_attachments[-1] |= _read_attachment_properties(tnef_object, codepage)
    except _LimitExceeded as error:
        limits.append(str(error))
        is_complete = False
    except Exception:  # tnefparse raises arbitrary errors on malformed input
        is_complete = False
    attachments: list[TnefAttachment] = []
    for attachment in raw_attachments[:MAX_ATTACHMENTS]:
        inner_files, is_inner_complete = _expand_attachment(attachment, depth, limits)
        attachments += inner_files
        is_complete = is_complete and is_inner_complete
    if max(len(raw_attachments), len(attachments)) > MAX_ATTACHMENTS:
        limits.append(f"a winmail.dat with more than {MAX_ATTACHMENTS:,} files")
        is_complete = False
    return attachments[:MAX_ATTACHMENTS], is_complete


def read_body(
    data: bytes, *, limits: list[str] | None = None, max_rtf_bytes: int = MAX_RTF_BYTES
) -> tuple[str, str] | None:
    """Return the text and the HTML of the message, each empty if absent, or ``None`` if they cannot be read.

    Args:
        limits: Receives a description of the limit that was exceeded, if any.
    """
    import compressed_rtf

    codepage, values, is_complete = "cp1252", dict[int, Any](), True
    try:
        for tnef_object in _iter_objects(data):
            if tnef_object.name == TNEF.ATTOEMCODEPAGE:
                codepage = _read_codepage(tnef_object) or codepage
            elif tnef_object.name == TNEF.ATTBODY:
                values.setdefault(mapi.MAPI_BODY, tnef_object.data)
            elif tnef_object.name == TNEF.ATTMAPIPROPS:
                properties = _decode_properties(tnef_object, codepage)
                is_complete &= len(properties) >= int.from_bytes(tnef_object.data[:4], "little")  # it stops at an error
                values |= {each.name: each.data for each in properties if each.name in _BODY_PROPERTIES}
        text = values.get(mapi.MAPI_BODY) or values.get(mapi.MAPI_UNCOMPRESSED_BODY, "")
        text = decode(text, codepage) if isinstance(text, bytes) else text
        html = values.get(mapi.MAPI_BODY_HTML, "")
        if isinstance(html, bytes):
            charset = f"cp{values.get(mapi.MAPI_INTERNET_CODEPAGE)}"
            html = decode(html, charset, fallback=find_html_charset(html) or codepage)
        if not html and (rtf := values.get(mapi.MAPI_RTF_COMPRESSED)):
            if len(rtf) > max_rtf_bytes:
                raise _LimitExceeded(max_rtf_bytes, "bytes of compressed RTF")
            rtf_text, html = extract_rtf(compressed_rtf.decompress(rtf + bytes(16)))  # tnefparse strips trailing NULs
            text = rtf_text or text
        return (text.rstrip("\0"), html.rstrip("\0")) if text or html or is_complete else None
    except _LimitExceeded as error:
        if limits is not None:
            limits.append(str(error))
        return None
    except Exception:  # both libraries raise arbitrary errors on malformed input
        return None


def _read_codepage(tnef_object: TNEFObject) -> Any:
    return Codepage(int.from_bytes(tnef_object.data[:4], "little")).best_guess()


def _decode_properties(tnef_object: TNEFObject, codepage: str) -> Any:
    if int.from_bytes(tnef_object.data[:4], "little") > _MAX_PROPERTIES:
        raise _LimitExceeded(_MAX_PROPERTIES, "properties in one object")
    data = _GuardedBytes(tnef_object.data)
    try:
        return decode_mapi(data, codepage)
    finally:
        if data.reads > _MAX_READS:  # the library may have swallowed the error
            raise _LimitExceeded(_MAX_READS, "fields in one object")


class _GuardedBytes(bytes):
    """A byte string that stops runaway parser loops by raising on out-of-range or excessive reads."""

    reads = 0

    def __getitem__(self, key: Any) -> Any:
        self.reads += 1
        if self.reads > _MAX_READS or (isinstance(key, slice) and key.start is not None and key.start >= len(self)):
            raise ValueError("the TNEF data is truncated or has too many properties")
        return super().__getitem__(key)


def _iter_objects(data: bytes) -> Iterator[TNEFObject]:
    if len(data) > MAX_BYTES:
        raise _LimitExceeded(MAX_BYTES, "bytes")
    offset = len(_TNEF_SIGNATURE) + 2
    for _ in range(_MAX_OBJECTS):
        if offset + _MIN_OBJECT_BYTES > len(data):
            return
        # Slice first: the library copies all remaining data for each object.
        size = int.from_bytes(data[offset + 5 : offset + _OBJECT_HEADER_BYTES], "little") + _OBJECT_HEADER_BYTES + 2
        yield TNEFObject(data[offset : offset + size])
        offset += size
    if offset + _MIN_OBJECT_BYTES <= len(data):
        raise _LimitExceeded(_MAX_OBJECTS, "objects")


def _read_attachment_properties(tnef_object: TNEFObject, codepage: str) -> dict[str, Any]:
    """Return the attachment properties stored in one TNEF object."""
    if tnef_object.name == TNEF.ATTATTACHTITLE:
        return {"title": decode(tnef_object.data, codepage)}
    if tnef_object.name == TNEF.ATTATTACHDATA:
        return {"octets": tnef_object.data}
    if tnef_object.name != TNEF.ATTATTACHMENT:
        return {}
    properties: dict[str, Any] = {}
    for attribute in _decode_properties(tnef_object, codepage):
        if attribute.name in _PROPERTY_NAMES:
            properties[_PROPERTY_NAMES[attribute.name]] = attribute.data
        elif attribute.name == mapi.MAPI_ATTACH_DATA_OBJ:  # ``data`` would strip trailing NULs
            properties["octets"] = b"".join(attribute.raw_data)
    return properties


_BODY_PROPERTIES = (
    mapi.MAPI_BODY,
    mapi.MAPI_UNCOMPRESSED_BODY,
    mapi.MAPI_BODY_HTML,
    mapi.MAPI_RTF_COMPRESSED,
    mapi.MAPI_INTERNET_CODEPAGE,
)
_PROPERTY_NAMES = {
    mapi.MAPI_ATTACH_LONG_FILENAME: "long name",
    mapi.MAPI_ATTACH_FILENAME: "title",
    mapi.MAPI_ATTACH_MIME_TAG: "type",
}


def _expand_attachment(properties: dict[str, Any], depth: int, limits: list[str]) -> tuple[list[TnefAttachment], bool]:
    """Return an attachment, plus its contents if it is an embedded message."""
    data = properties.get("octets", b"")
    name = _clean_name(properties.get("long name")) or _clean_name(properties.get("title"))
    if data.startswith(IMESSAGE_SIG):
        inner_files, is_complete = unpack(data[len(IMESSAGE_SIG) :], depth + 1, limits=limits)
        return [TnefAttachment(name, "application/ms-tnef", data[len(IMESSAGE_SIG) :]), *inner_files], is_complete
    media_type = _clean_name(properties.get("type")).lower()
    return [TnefAttachment(name, media_type if _is_media_type(media_type) else "application/octet-stream", data)], True


def _clean_name(text: Any) -> str:
    """Strip trailing NULs from a name; return an empty string for non-text values."""
    return text.rstrip("\0").encode("utf-8", "replace").decode("utf-8") if isinstance(text, str) else ""
