"""Encode text and files as MIME parts.

The output depends only on the input, and never has an overlong line or a line that could be taken for a delimiter.
It is 8-bit only where the part was 8-bit already.
"""

from __future__ import annotations

import html
import re
from urllib.parse import quote

from mtaq.protocols.mime.charsets import decode, find_codec
from mtaq.protocols.mime.parts import CRLF, MimePart
from mtaq.protocols.mime.transfer import decode_body, fits_unencoded, to_base64, to_quoted_printable

#: Percent-encoded UTF-8 takes up to 12 bytes per character.
_FILENAME_SECTION_CHARS = 40

_LINE_END = re.compile(r"\r\n?|\n")
_find_bare_line_end = re.compile(rb"\r(?!\n)|(?<!\r)\n").search
_CHARSET_PARAMETER = re.compile(rb""";\s*+charset[*0-9]*+\s*+=\s*+(?:"[^"]*+"?|[^;]*+)""", re.IGNORECASE)
_HTML_CHARSET = re.compile(
    r"""(<(?:meta\s[^<>]{0,200}?charset|\?xml\s[^<>]{0,200}?encoding)\s*+=\s*+["']?)[\w.:-]{1,40}""", re.IGNORECASE
)
_END_TAGS = (r"</body[\s>]", r"</html[\s>]")
_is_plain_filename = re.compile(r"(?!.*=\?)[ !#-\[\]-~]{0,200}").fullmatch


def to_crlf(text: str) -> str:
    """Return *text* with CRLF line endings, and without lone surrogates, which no charset can hold."""
    return _LINE_END.sub("\r\n", text).encode("utf-8", "replace").decode()


def to_html(text: str) -> str:
    """Return plain text as an HTML paragraph."""
    return "<p>" + _LINE_END.sub("<br>\r\n", html.escape(text.strip("\r\n"))) + "</p>"


def make_text_part(text: str, subtype: str = "plain") -> MimePart:
    """Return a new body part."""
    part = MimePart(b"Content-Type: text/%b; charset=utf-8\r\n" % subtype.encode())
    write_text(part, _declare_utf8(text) if subtype == "html" else text)
    return part


def write_text(part: MimePart, text: str) -> None:
    """Replace the text of a body part. The part keeps its charset if that can hold the text, and otherwise is UTF-8."""
    text, charset = to_crlf(text), part.parameters.get("charset", "")
    data = _encode(text, charset, "strict")
    if data is None or decode(data, charset) != text:
        data = (_declare_utf8(text) if part.media_type == "text/html" else text).encode()
        is_utf8 = find_codec(charset) == "utf-8"
        if not is_utf8:
            old_value = next(iter(part.entity.values(b"content-type")), b"")
            parameters = b"".join(old_value.partition(b";")[1:]).rstrip(b"; \t")
            parameters = _CHARSET_PARAMETER.sub(b"", parameters)
            part.set_field(b"Content-Type", b"%b; charset=utf-8%b" % (part.media_type.encode(), parameters))
    _write_data(part, data)


def append_text(part: MimePart, old_text: str, addition: str) -> bool:
    """Add to the end of a body part whose text is *old_text*; *addition* is markup if the part is HTML.

    The existing bytes stay in their charset if possible, so that a wrong label does no more harm than before.

    Returns:
        False, without changing the part, if it would have to be converted but cannot be decoded without loss.
    """
    is_html, charset = part.media_type == "text/html", part.parameters.get("charset", "")
    addition = to_crlf(addition)
    if not is_html:
        addition = _format_last_paragraph(old_text, addition, part.parameters.get("format", "").lower() == "flowed")
    position = find_html_end(old_text) if is_html else len(old_text)
    text = old_text[:position] + addition + old_text[position:]
    old_data = part.decode()
    data = _encode(addition, charset, "xmlcharrefreplace" if is_html else "strict")
    if data is not None:
        data_position = find_html_end(old_data.decode("latin-1")) if is_html else len(old_data)
        new_data = old_data[:data_position] + data + old_data[data_position:]
        # The check fails for UTF-16, and for text that ends within a character or a shift sequence.
        expected_text = decode(old_data[:data_position], charset) + decode(data, charset)
        if decode(new_data, charset) == expected_text + decode(old_data[data_position:], charset):
            _write_data(part, new_data)
            return True
    is_unknown_charset = bool(charset) and find_codec(charset) is None and not old_data.isascii()
    if is_unknown_charset or ("\ufffd" in old_text and old_text.encode() != old_data):
        return False
    write_text(part, text)
    return True


def _format_last_paragraph(old_text: str, text: str, is_flowed: bool) -> str:
    """Return *text* as a paragraph that follows *old_text* after a blank line."""
    lines = text.strip("\r\n").split("\r\n")
    if is_flowed:  # RFC 3676 §4.2, §4.4: a trailing space joins lines, and a leading one is removed
        lines = [line if line == "-- " else line.rstrip(" ") for line in lines]
        lines = [" " + line if line.startswith((" ", ">", "From ")) else line for line in lines]
    has_blank_line = not old_text or old_text.endswith(("\n\n", "\n\r\n"))
    separator = "" if has_blank_line else "\r\n" if old_text.endswith("\n") else "\r\n\r\n"
    return separator + "\r\n".join(lines) + "\r\n"


def find_html_end(markup: str) -> int:
    """Return the position of the last ``</body>``, or else of the last ``</html>``, or else the length."""
    for end_tag in _END_TAGS:
        if positions := [match.start() for match in re.finditer(end_tag, markup, re.IGNORECASE)]:
            return positions[-1]
    return len(markup)


def _declare_utf8(markup: str) -> str:
    """Correct the charset that an HTML document declares, which some clients prefer to the MIME header."""
    return markup if markup.isascii() else _HTML_CHARSET.sub(r"\1utf-8", markup, 1)


def _encode(text: str, charset: str, errors: str) -> bytes | None:
    """Return *text* in *charset*, or in ASCII if that is unknown; ``None`` if it doesn't fit or isn't line-based."""
    codec = find_codec(charset) or "ascii"
    try:
        return text.encode(codec, errors) if "\r\n".encode(codec) == CRLF else None
    except UnicodeError:
        return None


def _write_data(part: MimePart, data: bytes) -> None:
    """Set the body of a text part, keeping its transfer encoding if that can carry *data*."""
    encoding = old_encoding = part.entity.encoding
    body = data
    if encoding == "quoted-printable" or (
        encoding != "base64" and not fits_unencoded(data, eight_bit=not part.body.isascii())
    ):
        # The added line break tells the encoder which line ending to use.
        encoding, body = "quoted-printable", to_quoted_printable(data + CRLF, CRLF).removesuffix(CRLF)
        if decode_body(body, encoding) != data or _find_bare_line_end(body):
            encoding = "base64"
    if encoding == "base64":
        body = to_base64(data, CRLF) + (CRLF if part.parent is None else b"")
    if encoding != old_encoding:
        part.set_field(b"Content-Transfer-Encoding", encoding.encode())
    part.set_body(body)


def make_file_part(filename: str, content_type: str, content: bytes, content_id: str = "") -> MimePart:
    """Return a new attachment, which is inline if it has a *content_id*.

    An attached message cannot be encoded (RFC 2046 §5.2.1), so the caller must check it for delimiters. One that is
    not 7-bit text is attached as ``application/octet-stream``, as is a multipart.
    """
    body, encoding = to_base64(content, CRLF), "base64"
    if content_type.lower().startswith(("message/", "multipart/")):
        lines = content.splitlines()
        is_7bit = all(fits_unencoded(line.lstrip(b"-"), eight_bit=False) and len(line) <= 998 for line in lines)
        if is_7bit and content_type.lower().startswith("message/"):
            body, encoding = b"".join(line + CRLF for line in lines), "7bit"
        else:
            content_type = "application/octet-stream"
    fields = [
        f"Content-Type: {content_type}",
        f"Content-Disposition: {'inline' if content_id else 'attachment'}{_format_filename(filename)}",
        f"Content-Transfer-Encoding: {encoding}",
        *([f"Content-ID: <{content_id}>"] if content_id else []),
    ]
    return MimePart("".join(f"{field}\r\n" for field in fields).encode("ascii"), body)


def _format_filename(filename: str) -> str:
    """Return the ``filename`` parameter, encoded if necessary (RFC 2231)."""
    if _is_plain_filename(filename):
        return f';\r\n filename="{filename}"' if filename else ""
    starts = range(0, len(filename), _FILENAME_SECTION_CHARS)
    sections = [quote(filename[start : start + _FILENAME_SECTION_CHARS], "", errors="replace") for start in starts]
    sections[0] = "utf-8''" + sections[0]
    if len(sections) == 1:
        return f";\r\n filename*={sections[0]}"
    return "".join(f";\r\n filename*{number}*={section}" for number, section in enumerate(sections))
