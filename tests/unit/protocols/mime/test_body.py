"""The text, HTML, attachments and reply text of a message."""

import cProfile
import encodings
from email.message import EmailMessage

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mime.body import Body
from mtaq.protocols.mime.describe import MAX_TEXT_LENGTH
from mtaq.protocols.mime.markup import MAX_TOKENS, Budget, text_of_html
from mtaq.protocols.mime.quotes import remove_quotes
from mtaq.protocols.mime.rtf import extract_rtf
from tests.support.cost import assert_linear_time


def test_extracts_text_html_and_attachments():
    mail = EmailMessage()
    mail.set_content("grün", charset="iso-8859-1", cte="quoted-printable")
    mail.add_alternative("<p>green</p>", subtype="html")
    mail.add_attachment(b"\0\xff", "application", "pdf", filename="Prüfung.pdf")
    mail.add_attachment("notes", filename="notes.txt")
    body = Body(mail.as_bytes())
    assert (body.text, body.html) == ("grün\n", "<p>green</p>\n")
    assert [(each.filename, each.content_type, each.content) for each in body.attachments] == [
        ("Prüfung.pdf", "application/pdf", b"\0\xff"),
        ("notes.txt", "text/plain", b"notes\n"),
    ]


def test_blank_plain_alternative_is_ignored():
    mail = EmailMessage()
    mail.set_content(" ")
    mail.add_alternative("<p>green</p>", subtype="html")
    assert Body(mail.as_bytes()).text == "green"


def test_plain_footer_does_not_hide_an_html_body():
    content = (
        b"Content-Type: multipart/mixed; boundary=b\r\n\r\n"
        b"--b\r\nContent-Type: text/html\r\n\r\n<p>Question</p>\r\n--b\r\n\r\nFooter\r\n--b--\r\n"
    )
    assert Body(content).text == "Question\nFooter"


def test_long_text_is_not_truncated():
    assert len(Body(b"\r\n" + b"x" * (MAX_TEXT_LENGTH + 1)).text) == MAX_TEXT_LENGTH + 1


@pytest.mark.parametrize(
    ("markup", "text"),
    [
        ("12<div>34", "12\n34"),
        ("1<center>2</center>3<hr>4<section>5</section>", "1\n2\n3\n4\n5"),
        ("<table><tr><th>Item<td>7<td>500<tr><td>8</table>", "Item 7 500\n8"),
        ("can<b>cel</b> <span>1</span><span>2</span>", "cancel 12"),
        ("<title>T</title><style>p{}</style><!--[if mso]><xml>96</xml><![endif]--><script>s</script>a", "a"),
        ('<div style="DISPLAY: none">preview</div><p style="margin-top:9999em;padding-left:9999em">a', "a"),
        ("a &lt; b &amp;lt; c < d&#1;", "a < b &lt; c < d"),
        ('<a href="https://x.test/?a=1&amp;copy=2">Reset</a>.', "Reset <https://x.test/?a=1&copy=2>."),
        ('<a href="https://x.test/">x.test</a>', "x.test"),
        ("new<blockquote>a &amp;lt;<blockquote>b</blockquote></blockquote>more", "new\n> a &lt;\n> b\nmore"),
        ('<?xml version="1.0" encoding="koi8-r"?><meta charset="koi8-r">grün', "grün"),
        ("<html><body>one</body></html><p>footer", "one\n\nfooter"),
        ("<ul><li>a<ol><li>b<li><p>c</ol><li>d<br>e</ul>", "  * a\n     1. b\n\n     2. c\n\n  * d\n    e"),
        ("a<br><br><br>b<div>c<br></div><div><br></div>d", "a\n\nb\nc\n\nd"),
        ("<blockquote><p>a<pre>b\r\n  c\n</pre></blockquote>d", "> a\n>\n> b\n>   c\nd"),
        ('<p style="white-space: pre-wrap">a\nb</p>c\nd', "a\nb\n\nc d"),
        ("<img alt='a > b' src=x?a=\"b>c <q>d</q>", 'c "d"'),
        ('<a href="https://x.test/?a=1&copy=2"><div>Pay</div></a>now', "Pay <https://x.test/?a=1&copy=2>\nnow"),
        ('<a href="https://a.test">1<a href="https://b.test"><img></a> 2', "1 <https://a.test> 2"),
        ("<head><title/><xml>96</xml><body>my <xml> file", "my file"),
        ("<div style=display:none><div>a</div>b<br></div>c", "c"),
        ("<p style=display:none>a<p>b<ul><li style=display:none>c<li>d</ul>", "b\n\n  * d"),
        ("<table><tr style=display:none><td>a<tr><td style=display:none>b<td>c</table>", "c"),
        ("<font style=display:none><p>a</font>b<img style=display:none>c", "bc"),
        ('<p style="display:none;display:block">a<p title="display:none">b', "a\n\nb"),
        ("<b><blockquote>a</b> b</blockquote>c", "> a b\nc"),
        ("<div><blockquote><table><td>a</div></table>b</div>c", "> a\n> b\nc"),
        pytest.param("a&#" + "9" * 5000, "a\ufffd" + "9" * 4980, id="long reference"),
        ("", ""),
    ],
)
def test_html_becomes_readable_text(markup, text):
    assert text_of_html(markup) == text


@pytest.mark.parametrize(
    "prefix",
    [
        "<font>" * 3000,
        "<br>" * 30_000,
        "<b " + " ".join(f"a{n}=''" for n in range(2000)) + ">",
        f'<img src="data:image/png;base64,{"A" * 1_000_000}">',
    ],
    ids=["depth", "tags", "attributes", "pasted image"],
)
def test_large_html_is_converted_like_small_html(prefix):
    markup = '<a href="https://x.test">Log</a><p style="display:none">no</p><blockquote>Renew?</blockquote>No &amp; no'
    assert text_of_html(prefix + markup) == "Log <https://x.test>\n> Renew?\nNo & no"


@pytest.mark.parametrize("start", ["<blockquote>", "<p style=display:none>"])
def test_html_beyond_the_budget_keeps_its_words(start):
    assert text_of_html(f"{start}<b><b>one</b><td>two<td>three", Budget(3)) == "one two three"


def test_all_parts_of_a_message_share_one_budget():
    part = b"--b\r\nContent-Type: text/html\r\n\r\n" + b"</i>" * (MAX_TOKENS * 2 // 3) + b"a<br>b\r\n"
    assert Body(b"Content-Type: multipart/mixed; boundary=b\r\n\r\n" + part * 2).text == "a\nb\na b"


@pytest.mark.slow
@pytest.mark.parametrize(
    "piece",
    [
        "<b" + "x" * 22, "<a a=", "<a a='", "<a a", "<!--", "<!", "<", "<style>", "&a", "<b>a</i>", "<td><table></p>",
        "<ol><li>a", "<blockquote>a<br>", "<a href=http://x.test>a", "<div><b></span>", "<pre>a\n",
    ],
)  # fmt: skip
def test_html_takes_linear_time_and_space(piece):
    assert_linear_time(text_of_html, lambda count: piece * count, 8000)
    assert len(text_of_html(piece * 1000)) < 3 * len(piece * 1000)


def test_boundaries_within_lines_cause_no_work_in_nested_parts():
    """Each level of nesting scans its body, so the scan must not stop at every match."""

    def count_calls(boundary_count: int) -> int:
        boundaries = [b"a" * length for length in range(32, 0, -1)]
        head = b"".join(b"Content-Type: multipart/mixed; boundary=%b\n\n--%b\n" % (each, each) for each in boundaries)
        with cProfile.Profile() as profile:
            Body(head + b"\nx" + (b"--" + b"a" * 32) * boundary_count)
        return sum(entry.callcount for entry in profile.getstats())

    assert count_calls(1000) < 2 * count_calls(1) + 1000


def test_unknown_charsets_are_not_remembered():
    Body(b"Content-Type: text/plain; charset=madeup17\r\n\r\n\xff")
    assert "madeup17" not in encodings._cache


def test_deeply_nested_html_lists_do_not_inflate_extracted_text():
    markup = "<ul>" * 200 + "a<br>" * 500
    assert len(text_of_html(markup)) < 5 * len(markup)


HTML_PIECES = ["<a href='http://x&#1;'>", "</a>", "<blockquote>", "<td>", "<li>", "<ol>", "<pre>", "<o:p>", "&#xffff;"]
RTF_PIECES = [b"{", b"}", rb"\u-1", rb"\uc-5", rb"\bin9", rb"\'", rb"\ansicpg0", rb"\*", rb"\htmltag", b"\\"]


@given(st.lists(st.sampled_from(HTML_PIECES) | st.text(max_size=5)).map("".join))
def test_any_html_gives_valid_text(markup):
    remove_quotes(text_of_html(markup)).encode()


@given(st.lists(st.sampled_from(RTF_PIECES) | st.binary(max_size=5)).map(b"".join))
def test_any_rtf_gives_valid_text(rtf):
    "".join(extract_rtf(rtf)).encode()
