"""The media type of an attachment, from its file name."""

from __future__ import annotations

import mimetypes

_OFFICE = "application/vnd.openxmlformats-officedocument"
_OPENDOCUMENT = "application/vnd.oasis.opendocument"

#: Common types that Python finds only in ``/etc/mime.types``, which slim container images lack.
_COMMON_TYPES = {
    "7z": "application/x-7z-compressed",
    "docm": "application/vnd.ms-word.document.macroEnabled.12",
    "docx": f"{_OFFICE}.wordprocessingml.document",
    "epub": "application/epub+zip",
    "flac": "audio/flac",
    "gz": "application/gzip",
    "ics": "text/calendar",
    "m4a": "audio/mp4",
    "md": "text/markdown",
    "mkv": "video/x-matroska",
    "odg": f"{_OPENDOCUMENT}.graphics",
    "odp": f"{_OPENDOCUMENT}.presentation",
    "ods": f"{_OPENDOCUMENT}.spreadsheet",
    "odt": f"{_OPENDOCUMENT}.text",
    "ogg": "audio/ogg",
    "pkpass": "application/vnd.apple.pkpass",
    "pptx": f"{_OFFICE}.presentationml.presentation",
    "rar": "application/vnd.rar",
    "rtf": "application/rtf",
    "webp": "image/webp",
    "xlsm": "application/vnd.ms-excel.sheet.macroEnabled.12",
    "xlsx": f"{_OFFICE}.spreadsheetml.sheet",
}


def guess_media_type(filename: str) -> str:
    """Return the media type for the extension of *filename*, or ``application/octet-stream`` if it is unknown."""
    _, dot, extension = filename.lower().rpartition(".")
    if dot and extension in _COMMON_TYPES:
        return _COMMON_TYPES[extension]
    media_type, compression = mimetypes.guess_type(f"file{dot}{extension}" if dot else "file")
    return media_type if media_type and not compression else "application/octet-stream"
