"""Lenient charset decoding that never fails.

Labels are interpreted as by browsers and Outlook (WHATWG Encoding Standard §4.2): ``iso-8859-1`` means Windows-1252,
and ``gb2312`` means GB 18030. The result has no lone surrogates, so it is always valid in JSON.
"""

from __future__ import annotations

import codecs
import encodings.aliases
import functools
import itertools
import pkgutil
import re

from mtaq.protocols.mime.vendor_charsets import decode_with_extensions

#: Python codecs that are not mail charsets; some take quadratic time.
_NON_MAIL_CODECS = {"idna", "punycode", "unicode-escape", "raw-unicode-escape", "undefined"}

#: Python codec → the superset that senders actually use.
_CHARSET_SUPERSETS = {
    "iso8859-1": "cp1252",
    "iso8859-9": "cp1254",
    "iso8859-11": "cp874",
    "tis-620": "cp874",
    "gb2312": "gb18030",
    "gbk": "gb18030",
    "big5": "big5hkscs",
    "euc-kr": "cp949",
    "shift-jis": "cp932",
    "iso2022-jp": "iso2022-jp-ext",
    "iso2022-jp-1": "iso2022-jp-ext",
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
    "eucjp-win": "euc-jp",
    "eucjp-ms": "euc-jp",
    "sjis-win": "cp932",
    "iso-2022-jp-ms": "iso2022-jp",
    "jis": "iso2022-jp",
    "unknown": "ascii",
    "unknown-8bit": "ascii",  # RFC 1428
}

#: Windows code pages that Python knows only by another name.
_CODE_PAGES = {
    "50220": "iso2022-jp", "50221": "iso2022-jp", "50222": "iso2022-jp", "51932": "euc-jp", "20932": "euc-jp",
    "51949": "cp949", "54936": "gb18030", "20866": "koi8-r", "28591": "iso8859-1", "28592": "iso8859-2",
}  # fmt: skip

_MAX_NAME_LENGTH = 64
_BYTE_ORDER_MARKS = ((codecs.BOM_UTF8, "utf-8"), (codecs.BOM_UTF16_LE, "utf-16-le"), (codecs.BOM_UTF16_BE, "utf-16-be"))
_find_jis_escape = re.compile(rb"\x1b(?:\$[B@]|\(I)").search
_find_html_charset = re.compile(
    rb"""<(?:meta\s[^<>]{0,200}?charset|\?xml\s[^<>]{0,200}?encoding)\s*+=\s*+["']?([\w.:-]{1,40})""", re.IGNORECASE
).search
_find_charset_labels = re.compile(
    rb"""charset\s*+=\s*+["']?([\w.:-]{1,40})|=\?([\w.:-]{1,40})\?[bq]\?""", re.IGNORECASE
).finditer
#: How far into an HTML part, and into a message, a charset declaration is looked for.
_MAX_HTML_SCAN_BYTES = 8192
_MAX_MESSAGE_SCAN_BYTES = 262_144

#: Labels that browsers reject.
_REJECTED_LABELS = {"unicode-1-1-utf-7", "csunicode11utf7"}

_match_code_page = re.compile(r"(?:cp|ibm|dos|ms|win|windows)[-_ ]?([0-9]{3,5})").fullmatch
_match_iso_8859 = re.compile(r"(?:cs)?iso[-_ ]?8859[-_ ]?([0-9]{1,2}?)(?:-?[ei])?").fullmatch


def find_codec(charset: str) -> str | None:
    """Return the exact Python codec for *charset*, or ``None`` if it is unknown or not a mail charset."""
    return _find_codec(charset.strip(" \t\r\n\f\"'").lower()) if len(charset) <= _MAX_NAME_LENGTH else None


@functools.lru_cache(maxsize=256)
def _find_codec(name: str) -> str | None:
    if name in _REJECTED_LABELS:
        return None
    codec = _find_codec_name(name) or _find_codec_name(_normalize_name(name.removeprefix("x-")))
    return None if codec in _NON_MAIL_CODECS else codec


def _normalize_name(name: str) -> str:
    """Translate a charset label to its likely Python name."""
    if (match := _match_code_page(name)) is not None:
        return _CODE_PAGES.get(match[1], f"cp{match[1]}")
    if (match := _match_iso_8859(name)) is not None:
        return f"iso8859-{match[1]}"
    return _ALIASES.get(name, name)


@functools.cache
def _list_codec_names() -> frozenset[str]:
    modules = (module.name for module in pkgutil.iter_modules(encodings.__path__))
    return frozenset(map(_strip_punctuation, (*encodings.aliases.aliases, *modules)))


def _strip_punctuation(name: str) -> str:
    return re.sub("[^a-z0-9]+", "", name.lower())


def _find_codec_name(name: str) -> str | None:
    # Python tries to import each unknown name, which is slow, and then remembers it for ever.
    if _strip_punctuation(name) not in _list_codec_names():
        return None
    try:
        b" ".decode(name, "replace")
        return codecs.lookup(name).name.replace("_", "-")
    except (LookupError, ValueError):  # unknown, or a codec that is not for text
        return None


def find_html_charset(html: bytes) -> str | None:
    """Return the charset that an HTML document declares for itself."""
    match = _find_html_charset(html, 0, _MAX_HTML_SCAN_BYTES)
    return match[1].decode() if match is not None and _is_legacy_charset(match[1].decode()) else None


def find_message_charset(content: bytes) -> str | None:
    """Return the first legacy charset named anywhere in a message.

    This is the best guess for text in that message that declares no charset.
    """
    labels = ((match[1] or match[2]).decode() for match in _find_charset_labels(content, 0, _MAX_MESSAGE_SCAN_BYTES))
    return next(filter(_is_legacy_charset, itertools.islice(labels, 100)), None)


def _is_legacy_charset(label: str) -> bool:
    codec = find_codec(label)
    return codec is not None and codec != "ascii" and not codec.startswith("utf")


def decode(data: bytes, charset: str | None = None, *, fallback: str | None = None) -> str:
    """Decode *data* with *charset*.

    If the charset is missing, unknown or ASCII (often a wrong label), the encoding is detected by checking for a byte
    order mark, ISO-2022-JP and UTF-8. If none matches, *fallback* is used, or else Windows-1252.
    """
    codec = find_codec(charset) if charset else None
    for bom, bom_codec in _BYTE_ORDER_MARKS:
        if codec in (None, "ascii") and data.startswith(bom):
            data, codec = data[len(bom) :], bom_codec
    if codec in (None, "ascii"):
        if b"\x1b" in data and data.isascii() and _find_jis_escape(data):
            codec = "iso2022-jp"
        else:
            try:
                return data.decode("utf-8")
            except UnicodeDecodeError:
                codec = find_codec(fallback) if fallback else None
    try:
        text = decode_with_extensions(data, _CHARSET_SUPERSETS.get(codec or "", codec or "cp1252"))
    except (UnicodeError, LookupError):
        text = data.decode("latin-1")
    return text if text.isascii() else text.encode("utf-8", "replace").decode("utf-8")
