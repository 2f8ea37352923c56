"""Lenient charset decoding that never fails.

Labels are interpreted as by browsers and Outlook (WHATWG Encoding Standard §4.2): ``iso-8859-1`` means Windows-1252,
and ``gb2312`` means GB 18030. The result has no lone surrogates, so it is always valid in JSON.
"""

from __future__ import annotations

import codecs
import functools
import re

#: Python codecs that are not mail charsets; some take quadratic time.
_NON_MAIL_CODECS = {"idna", "punycode", "unicode-escape", "raw-unicode-escape", "undefined"}

#: Python codec → the superset that senders actually use.
_SUPERSETS = {
    "iso8859-1": "cp1252",
    "iso8859-9": "cp1254",
    "iso8859-11": "cp874",
    "tis-620": "cp874",
    "gb2312": "gb18030",
    "gbk": "gb18030",
    "big5": "big5hkscs",
    "euc-kr": "cp949",
    "shift-jis": "cp932",
}

#: Labels unknown to Python that the patterns in ``_normalize_name`` do not cover.
_ALIASES = {
    "unicode-1-1-utf-8": "utf-8",
    "unicode11utf8": "utf-8",
    "unicode20utf8": "utf-8",
    "utf8mb4": "utf-8",
    "unicode": "utf-16-le",
    "csunicode": "utf-16-le",
    "unicodefeff": "utf-16-le",
    "ucs-2": "utf-16-le",
    "iso-10646-ucs-2": "utf-16-le",
    "unicodefffe": "utf-16-be",
    "logical": "iso8859-8",
    "visual": "iso8859-8",
    "sun_eu_greek": "iso8859-7",
    "csisolatin9": "iso8859-15",
    "koi": "koi8-r",
    "koi8": "koi8-r",
    "koi8-ru": "koi8-u",
    "mac": "mac-roman",
    "csmacintosh": "mac-roman",
    "mac-ukrainian": "mac-cyrillic",
    "gb_2312": "gb18030",
    "gb_2312-80": "gb18030",
    "csgb2312": "gb18030",
    "cn-big5": "big5hkscs",
    "x-big5": "big5hkscs",
    "cseuckr": "cp949",
    "csksc56011987": "cp949",
    "iso-ir-149": "cp949",
    "ks_c_5601-1989": "cp949",
    "ksc_5601": "cp949",
    "csshiftjis": "cp932",
    "windows-31j": "cp932",
    "cseucpkdfmtjapanese": "euc-jp",
}

_MAX_NAME_LENGTH = 64

#: Labels that browsers reject.
_REJECTED_LABELS = {"unicode-1-1-utf-7", "csunicode11utf7"}

_code_page = re.compile(r"(?:cp|ibm|dos|ms|win|windows)[-_ ]?([0-9]{3,5})").fullmatch
_iso_8859 = re.compile(r"(?:cs)?iso[-_ ]?8859[-_ ]?([0-9]{1,2}?)(?:-?[ei])?").fullmatch


def find_codec(charset: str) -> str | None:
    """Return the exact Python codec for *charset*, or ``None`` if it is unknown or not a mail charset."""
    return _find_codec(charset.strip(" \t\r\n\f\"'").lower()) if len(charset) <= _MAX_NAME_LENGTH else None


@functools.lru_cache(maxsize=256)
def _find_codec(name: str) -> str | None:
    if name in _REJECTED_LABELS:
        return None
    codec = _python_name(name) or _python_name(_normalize_name(name.removeprefix("x-")))
    return None if codec in _NON_MAIL_CODECS else codec


def _normalize_name(name: str) -> str:
    """Translate a charset label to its likely Python name."""
    if (match := _code_page(name)) is not None:
        return f"cp{match[1]}"
    if (match := _iso_8859(name)) is not None:
        return f"iso8859-{match[1]}"
    return _ALIASES.get(name, name)


def _python_name(name: str) -> str | None:
    try:
        b" ".decode(name, "replace")
        return codecs.lookup(name).name.replace("_", "-")
    except (LookupError, ValueError):  # unknown, or a codec that is not for text
        return None


def decode(data: bytes, charset: str | None = None) -> str:
    """Decode *data* with *charset* if known, falling back to UTF-8 and then Windows-1252."""
    codec = find_codec(charset) if charset else None
    if codec in (None, "ascii"):  # "ascii" content is often mislabeled
        try:
            return data.decode("utf-8")
        except UnicodeDecodeError:
            codec = "cp1252"
    try:
        text = data.decode(_SUPERSETS.get(codec or "", codec or "cp1252"), "replace")
    except (UnicodeError, LookupError):
        text = data.decode("latin-1")
    return text if text.isascii() else text.encode("utf-8", "replace").decode("utf-8")
