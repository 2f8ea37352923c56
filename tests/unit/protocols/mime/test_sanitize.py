"""HTML sanitizing, including attempts to hide HTML from the sanitizer."""

from __future__ import annotations

import base64
import email
import quopri
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mtaq.protocols.mime import sanitize
from mtaq.protocols.mime.sanitize import Level, sanitize_html
from tests.conformance.vectors import mime_samples
from tests.support.cost import assert_linear_time
from tests.support.mail_readers import READERS

EVIL = b"<script>alert(1)</script><p onclick=x>hello</p>"
_find_evil = re.compile(rb"<script|<[a-z][^>]*onclick|javascript:", re.IGNORECASE).search


def html_seen(content: bytes) -> dict[str, list[bytes]]:
    """Return the HTML that each simulated mail client would display."""
    return {name: list(read(content)) for name, read in READERS.items()}


def assert_harmless(content: bytes) -> bytes:
    """Sanitize *content*, and assert that no simulated mail client sees active HTML."""
    clean = sanitize_html(content)
    for name, seen in html_seen(clean).items():
        assert not any(map(_find_evil, seen)), name
    return clean


def html_message(html: bytes, fields: bytes = b"Content-Type: text/html; charset=utf-8\r\n") -> bytes:
    return b"Subject: x\r\n" + fields + b"\r\n" + html


def body_of(content: bytes) -> bytes:
    payload = email.message_from_bytes(content).get_payload(decode=True)
    assert isinstance(payload, bytes)
    return payload


# Levels.

PAGE = (
    '<h1 style="color:red;position:fixed">t</h1><a href="https://a.test/?x=1&amp;y" onclick="x()">l</a>'
    '<a href="javascript:x()">j</a><img src="http://t.test/i.gif"><img src="cid:1" alt="a"><font color="red">f</font>'
    "<form action=x><input></form><iframe src=x>i</iframe><style>p{}</style><!-- c --><svg><script>1</script></svg>"
)
LINK = 'rel="noopener noreferrer nofollow"'


@pytest.mark.parametrize(
    ("level", "html"),
    [
        ("strict", "<h1>t</h1>ljf"),
        ("basic", f'<h1>t</h1><a href="https://a.test/?x=1&amp;y" {LINK}>l</a><a {LINK}>j</a><img>'
                  '<img src="cid:1" alt="a">f'),
        ("relaxed", f'<h1 style="color:red">t</h1><a href="https://a.test/?x=1&amp;y" {LINK}>l</a><a {LINK}>j</a>'
                    '<img src="http://t.test/i.gif"><img src="cid:1" alt="a"><font color="red">f</font>'),
    ],
)  # fmt: skip
def test_each_html_sanitizer_level_keeps_its_allowed_markup(level: Level, html: str) -> None:
    assert body_of(sanitize_html(html_message(PAGE.encode()), level)).decode() == html


def test_default_html_sanitizer_level_keeps_anchors_and_drops_relative_links() -> None:
    html = b'<a href="#top">a</a><a href="//x.test/">b</a><a href="x.html">c</a>'
    assert body_of(sanitize_html(html_message(html))).count(b"href") == 1


# Nothing else changes.

MIXED = b"""Subject: x\r
Content-Type: multipart/mixed;\r
 boundary="b b"\r
\r
preamble <script>\r
--b b\r
Content-Type: text/plain\r
\r
<script>plain</script>\r
-- \r
signature\r
--b b  \r
Content-Type: text/html; charset=utf-8\r
Content-ID: <1@x>\r
Content-Transfer-Encoding: 7bit\r
\r
HTML\r
--b b\r
Content-Type: application/octet-stream\r
Content-Transfer-Encoding: base64\r
\r
PHNjcmlwdD4=\r
--b b--\r
epilogue\r
"""


def test_only_html_parts_are_changed() -> None:
    clean = sanitize_html(MIXED.replace(b"HTML", EVIL))
    assert clean == MIXED.replace(b"HTML", b"<p>hello</p>")


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"\r\n",
        b"Subject: x\r\n\r\n<script>text</script>\r\n",
        b"<script>no header</script>",
        b"Content-Type: text/plain\r\n\r\n<script>\r\n",
        b"Content-Type: text/plain; name=a.html\r\n\r\nx",
        MIXED.replace(b"text/html", b"text/plain"),
        b"Content-Type: image/svg+xml\r\n\r\n<svg/>",
        b"From nobody\r\nSubject: x\r\nno field\r\n\r\nbody",
    ],
)
def test_content_without_html_is_not_copied(content: bytes) -> None:
    assert sanitize_html(content) is content


def test_lf_line_endings_are_preserved() -> None:
    content = MIXED.replace(b"HTML", EVIL).replace(b"\r\n", b"\n")
    assert sanitize_html(content) == MIXED.replace(b"HTML", b"<p>hello</p>").replace(b"\r\n", b"\n")


def test_stale_length_and_digest_headers_are_removed() -> None:
    fields = b"Content-Length: 5\r\nLines: 1\r\nContent-MD5: x\r\nContent-Type: text/html; charset=utf-8\r\n"
    assert sanitize_html(html_message(EVIL, fields)).startswith(b"Subject: x\r\nContent-Type")
    untouched = b"Content-Length: 5\r\nLines: 1\r\nContent-MD5: x\r\n\r\ntext"
    assert sanitize_html(untouched) is untouched


@pytest.mark.parametrize("encoding", ["base64", "quoted-printable", "7bit", "8bit", "binary", "BASE64", "", None])
def test_part_keeps_its_transfer_encoding(encoding: str | None) -> None:
    html = "<p>grün €</p>".encode() + EVIL
    encoded = html
    if encoding and encoding.lower() == "base64":
        encoded = base64.encodebytes(html).replace(b"\n", b"\r\n")
    elif encoding == "quoted-printable" or encoding in (None, "", "7bit"):
        encoded = quopri.encodestring(html) if encoding else html
    fields = b"Content-Type: text/html; charset=utf-8\r\n"
    if encoding is not None:
        fields += f"Content-Transfer-Encoding: {encoding}\r\n".encode()
    if encoding == "7bit":
        encoded = html  # 8-bit bytes in a 7-bit encoding
    clean = assert_harmless(html_message(encoded, fields))
    assert body_of(clean).decode().rstrip() == "<p>grün €</p><p>hello</p>"
    stays = encoding is not None and encoding.lower() in ("base64", "quoted-printable", "8bit", "binary")
    assert (f"Content-Transfer-Encoding: {encoding}\r\n".encode() in clean) is stays


@pytest.mark.parametrize(
    ("charset", "codec", "declared"),
    [
        ("utf-8", "utf-8", b"charset=utf-8"),
        ("iso-8859-1", "latin-1", b"charset=iso-8859-1"),
        ("windows-1252", "cp1252", b"charset=windows-1252"),
        ("utf-16", "utf-16", b"charset=utf-8"),
        ("utf-7", "utf-7", b"charset=utf-8"),
        ("iso-2022-jp-2", "iso2022_jp_2", b"charset=utf-8"),
        ("no-such-charset", "utf-8", b"charset=utf-8"),
        ("x" * 200, "utf-8", b"charset=utf-8"),
        ("punycode", "utf-8", b"charset=utf-8"),
    ],
)
def test_ascii_incompatible_charsets_are_converted_to_utf8(charset: str, codec: str, declared: bytes) -> None:
    fields = f"Content-Type: text/html; charset={charset}\r\nContent-Transfer-Encoding: base64\r\n".encode()
    html = base64.encodebytes(("<p>grün</p>" + EVIL.decode()).encode(codec)).replace(b"\n", b"\r\n")
    clean = assert_harmless(html_message(html, fields))
    assert declared in clean
    text = body_of(clean).decode("utf-8" if declared == b"charset=utf-8" else codec)
    assert text.strip() == "<p>grün</p><p>hello</p>"


def test_missing_charset_is_set_to_utf8() -> None:
    """Otherwise a mail client might guess UTF-7."""
    clean = sanitize_html(html_message(b"+ADw-script+AD4-", b"Content-Type: text/html\r\n"))
    assert b"Content-Type: text/html; charset=utf-8\r\n" in clean


def test_characters_outside_charset_stay_character_references() -> None:
    html = b"<p>&#8364; &auml;</p>"
    clean = sanitize_html(html_message(html, b"Content-Type: text/html; charset=iso-8859-1\r\n"))
    assert body_of(clean).decode("latin-1") == "<p>&#8364; ä</p>"


# Evasion attempts.


@pytest.mark.parametrize(
    "fields",
    [
        b"content-type:TEXT/HTML\r\n",
        b"Content-Type : text/html\r\n",
        b"Content-Type:\r\n text/html\r\n",
        b"Content-Type\r\n : text/html\r\n",
        b"Content-Type: text / html\r\n",
        b"Content-Type: (c) text/html\r\n",
        b'Content-Type: "text/html"\r\n',
        b"Content-Type: text/html charset=utf-8\r\n",
        b"Content-Type: application/xhtml+xml\r\n",
        b"Content-Type: text/html\r\nContent-Type: text/plain\r\n",
        b"Content-Type: text/plain\r\nContent-Type: text/html\r\n",
        b"Content-Type: text/ht\rml\r\n",
        b"Content-Type: text/ht\x00ml\r\n",
        b"Subject: a\rContent-Type: text/html\r\n",
        b"Content-Type: text/html\r\nContent-Transfer-Encoding: base64\r\nContent-Transfer-Encoding: 7bit\r\n",
        b"Content-Type: text/html\r\nContent-Transfer-Encoding: x-uuencode\r\n",
        b"Content-Type: text/html; charset=utf-8; charset=utf-7\r\n",
        b"Content-Type: =?utf-8?Q?text/html?=\r\n",
        b"Content-Type: text/html\r\nContent-Disposition: attachment; filename=a.txt\r\n",
        b"no field\r\nContent-Type: text/html\r\n",
        b"Content-Type: text/html\r\nno field\r\n",
        b"From x\r\nContent-Type: text/html\r\n",
    ],
)
@pytest.mark.parametrize("ending", [b"\r\n", b"\n"])
def test_html_is_sanitized_for_any_content_type_spelling(fields: bytes, ending: bytes) -> None:
    assert_harmless((fields + b"\r\n" + EVIL).replace(b"\r\n", ending))


@pytest.mark.parametrize(
    "content",
    [
        b"Content-Type: multipart/mixed; boundary=a; boundary=b\r\n\r\n--b\r\nHTML\r\n",
        b"Content-Type: multipart/mixed\r\n\r\n--b\r\nHTML\r\n--b--\r\n",
        b"Content-Type: multipart/mixed; boundary*=b\r\n\r\n--b\r\nHTML\r\n--b--\r\n",
        b"Content-Type: multipart/mixed; x=\"; boundary=b\"; boundary=a\r\n\r\n--b\r\nHTML",
        b"Content-Type: multipart/mixed; boundary=a\r\nContent-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\n"
        b"HTML\r\n--b--\r\n",
        b"Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\n\r\ntext\r\n--bc\r\nHTML",
        b"Content-Type: multipart/mixed; boundary=b\r\n\r\n--b--\r\n--b\r\nHTML",
        b"Content-Type: multipart/mixed; boundary=b\r\n\r\n--bc\r\nHTML\r\n--b--\r\n",
        b"Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\n\r\ntext\r--b\r\nHTML",
        b"Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\n\r\n\r\n--b--x\r\nHTML",
        b"Content-Type: multipart/mixed; boundary=b\r\nContent-Transfer-Encoding: quoted-printable\r\n\r\n--b\r\n\r\n"
        b"x\r\n=2D-b\r\nHTML\r\n--b--\r\n",
        b"Content-Type: multipart/digest; boundary=b\r\n\r\n--b\r\n\r\nHTML\r\n--b--\r\n",
        b"Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\nContent-Type: text/html\r\nEVIL\r\n--b--\r\n",
        b"Content-Type: message/rfc822\r\n\r\nHTML",
        b"Content-Type: message/rfc822 x\r\n\r\nHTML",
        b"Content-Type: message/rfc822\r\nContent-Transfer-Encoding: quoted-printable\r\n\r\n"
        b"Content-Type: text/=\r\nhtml\r\n\r\nEVIL",
        b"Content-Type: message/partial; number=1\r\n\r\nHTML",
        b"Content-Type: message/external-body\r\n\r\nHTML",
        b"Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\nContent-Type: multipart/mixed; boundary=b\r\n\r\n"
        b"--b\r\nHTML\r\n--b--\r\n--b--\r\n",
    ],
    ids=["two boundaries", "no boundary", "encoded boundary", "boundary in a string", "two multiparts", "prefix",
         "after the end", "prefix in the preamble", "bare CR", "junk behind the end", "encoded multipart", "digest",
         "empty line missing", "message", "message and more", "encoded message", "partial", "external", "same twice"],
)  # fmt: skip
def test_html_in_ambiguous_mime_structure_is_sanitized(content: bytes) -> None:
    assert_harmless(content.replace(b"HTML", b"Content-Type: text/html\r\n\r\n" + EVIL).replace(b"EVIL", EVIL))


def test_simulated_mail_clients_detect_unsanitized_html() -> None:
    """This proves that the other tests in this module can fail."""
    structure = b"Content-Type: multipart/mixed; boundary=%b\r\n\r\n--b\r\nContent-Type: text/html\r\n\r\n" + EVIL
    for seen in html_seen(structure % b"b").values():
        assert any(map(_find_evil, seen))
    last = html_seen(structure % b"a; boundary=b")
    assert not any(map(_find_evil, last["first"]))
    assert any(map(_find_evil, last["last"]))
    prefix = html_seen(structure.replace(b"\r\n--b", b"\r\n--b x") % b"b")
    assert not any(map(_find_evil, prefix["first"]))
    assert any(map(_find_evil, prefix["prefix"]))
    bare = html_seen(structure.replace(b"--b", b"text\r--b") % b"b")
    assert not any(map(_find_evil, bare["first"]))
    assert any(map(_find_evil, bare["cr"]))


def test_html_in_attached_message_is_sanitized() -> None:
    inner = b"Subject: inner\r\nContent-Type: text/html; charset=utf-8\r\n\r\n" + EVIL
    outer = (
        b"Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\nContent-Type: message/rfc822\r\n%b\r\n%b\r\n--b--\r\n"
    )
    clean = sanitize_html(outer % (b"", inner))
    assert clean == outer % (b"", inner.replace(EVIL, b"<p>hello</p>"))
    encoded = sanitize_html(outer % (b"Content-Transfer-Encoding: base64\r\n", base64.b64encode(inner)))
    assert base64.b64encode(inner.replace(EVIL, b"<p>hello</p>"))[:76] in encoded


def test_base64_data_after_padding_is_sanitized() -> None:
    html = base64.b64encode(b"<p>a</p>") + b"\r\n" + base64.b64encode(EVIL) + b"\r\n"
    fields = b"Content-Type: text/html; charset=utf-8\r\nContent-Transfer-Encoding: base64\r\n"
    assert body_of(assert_harmless(html_message(html, fields))) == b"<p>a</p><p>hello</p>"


def test_sanitized_html_cannot_introduce_mime_delimiters() -> None:
    html = b"<pre>\r\n--b\r\nContent-Type: text/plain\r\n\r\n-- x\r\n</pre>"
    clean = assert_harmless(html_message(html))
    assert b"\n--" not in clean
    assert b"--b\r\nContent-Type: text/plain" in body_of(clean)


def test_html_part_without_body_is_sanitized_without_error() -> None:
    content = b"Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\nContent-Type: text/html\r\n--b--\r\n"
    assert_harmless(content)
    assert_harmless(b"Content-Type: text/html")
    assert_harmless(b"Content-Type: text/html\r\n\r\n")


# Limits.


@pytest.mark.parametrize(
    "html",
    [
        b"<div>" * (sanitize.MAX_TAGS + 1),
        b"&" * (sanitize.MAX_REFERENCES + 1),
        b"<b " + b" ".join(b"a%d" % number for number in range(sanitize.MAX_ATTRIBUTES + 1)) + b">",
        b"<b " + b" ".join(b"a%d='>'" % number for number in range(sanitize.MAX_ATTRIBUTES + 1)) + b">",
        b"<b " + b"".join(b"a%d=\">\"" % number for number in range(sanitize.MAX_ATTRIBUTES + 1)) + b">",
        b"x" * (sanitize.MAX_CHARACTERS + 1),
    ],
    ids=["tags", "references", "attributes", "attributes in quotes", "attributes without blanks", "length"],
)  # fmt: skip
def test_html_over_complexity_limits_is_escaped_as_text(html: bytes) -> None:
    body = body_of(sanitize_html(html_message(html)))
    assert body.startswith(b"<pre>")
    assert body.endswith(b"</pre>")
    assert body.count(b"<") == 2


@pytest.mark.parametrize("piece", [b"<b" + b"x" * 22, b"<a/b=", b"<a b='<a c=\"'"])
def test_unclosed_tags_take_linear_time(piece: bytes) -> None:
    assert_linear_time(sanitize_html, lambda count: html_message(piece * count), 4000)


def test_html_nested_beyond_depth_limit_is_neutralized() -> None:
    content = b"".join(
        b"Content-Type: multipart/mixed; boundary=b%d\r\n\r\n--b%d\r\n" % (number, number) for number in range(10_000)
    )
    assert_harmless(content + b"Content-Type: text/html\r\n\r\n" + EVIL)


def test_html_beyond_part_limit_is_neutralized() -> None:
    part = b"--b\r\nContent-Type: text/html\r\n\r\n" + EVIL + b"\r\n"
    assert_harmless(b"Content-Type: multipart/mixed; boundary=b\r\n\r\n" + part * 1_500 + b"--b--\r\n")


def test_multipart_with_many_ambiguous_delimiters_becomes_plain_text() -> None:
    content = b"Content-Type: multipart/mixed; boundary=b\r\n\r\n" + b"--bc\r\n" * 5_000
    clean = assert_harmless(content + b"Content-Type: text/html\r\n\r\n" + EVIL)
    assert clean.startswith(b"Content-Type: text/plain")


# Property-based tests and third-party messages.

PIECES = st.sampled_from(
    [
        b"Content-Type: text/html\r\n", b"Content-Type: text/html; charset=utf-7\r\n", b"Content-Type: text/plain\r\n",
        b"Content-Type: multipart/mixed; boundary=b\r\n", b"Content-Type: multipart/alternative; boundary=bc\r\n",
        b'Content-Type: multipart/mixed; boundary="b"; boundary=c\r\n', b"Content-Type: message/rfc822\r\n",
        b"Content-Type: multipart/digest; boundary=c\r\n", b"Content-Type: multipart/mixed\r\n",
        b"content-type :text/html;\r\n charset=x\r\n", b"Content-Transfer-Encoding: base64\r\n",
        b"Content-Transfer-Encoding: quoted-printable\r\n", b"Content-Transfer-Encoding: x-uue\r\n", b"\r\n", b"\r\n",
        b"--b\r\n", b"--b--\r\n", b"--bc\r\n", b"--c\r\n", b"--c--\r\n", b"--b junk\r\n", b"\r--b\r\n", b"--b\r",
        b"--b--junk\r\n", EVIL + b"\r\n", base64.b64encode(EVIL) + b"\r\n", EVIL.replace(b"<", b"=3C") + b"\r\n",
        b"Subject: x\r\n", b"junk\r\n", b" fold\r\n", b"\r", b"\n", b"\0", b"=\r\n", b"--=62\r\n",
        b"\r\nContent-Type: text/html\r\n\r\n", b"--b\r\nContent-Type: text/html\r\n\r\n",
    ]
)  # fmt: skip


@pytest.mark.slow
@settings(max_examples=200)
@given(st.lists(PIECES, max_size=24).map(b"".join))
def test_random_mime_structure_never_exposes_active_html(content: bytes) -> None:
    assert_harmless(content)


@given(st.binary(max_size=300))
def test_html_sanitizer_does_not_raise_on_arbitrary_content(content: bytes) -> None:
    sanitize_html(b"Content-Type: text/html\r\n\r\n" + content)
    sanitize_html(content)


@pytest.mark.slow
def test_third_party_messages_are_sanitized() -> None:
    for case, content in mime_samples():
        clean = assert_harmless(content)
        assert html_seen(sanitize_html(clean))["library"] == html_seen(clean)["library"], case["id"]
        if not re.search(rb"html|multipart|message/", content, re.IGNORECASE):
            assert clean is content, case["id"]
