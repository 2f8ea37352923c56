"""Short, natural edits neither hide nor break the mail.

The tests named ``deliberate`` run correct scripts that resemble the mistakes, and also pass on mtaq 0.4.0.
"""

from __future__ import annotations

import re  # noqa: F401 - for the scripts
import textwrap
import xmlrpc.client
from itertools import permutations

import pytest

from mtaq.protocols.mime.markup import text_of_html
from tests.unit.client.test_editing import HEADER, SIGNED, deliver, receive
from tests.unit.protocols.mime.test_editor import HTML, IMAGE, PDF, PLAIN, list_types, multipart

BANNER = "<p>External sender</p>"
TEXT = "Your code is <4711>."
TEXT_BANNER = 'm.text = "External sender\\n\\n" + m.text'
ATTACH_LOGO = 'm.attach("logo.png", b"PNG", content_id="logo")'
LOGO = '<img src="cid:logo">'
CALENDAR = b"Content-Type: text/calendar; method=REQUEST\r\n\r\nBEGIN:VCALENDAR\r\n"
ENCRYPTED = b"Content-Type: application/pkcs7-mime\r\nX-Last: a\r\n\r\nDATA\r\n"

either_order = pytest.mark.parametrize("order", [1, -1])


def plain(text=TEXT):
    return b"Content-Type: text/plain\r\n\r\n" + text.encode()


def html(markup):
    return b"Content-Type: text/html\r\n\r\n" + markup.encode()


def run(content, *lines):
    """Run a script on the message ``m``, and return the result, parsed afresh."""
    message, names = receive(HEADER + content), dict(globals())
    exec("def handle(m):\n" + textwrap.indent("\n".join(lines), " "), names)
    names["handle"](message)
    deliver(message)
    return receive(message.content)


def list_pieces(message):
    return [part.get_content().strip() for part in message.email().walk() if part.get_content_maintype() == "text"]


@pytest.mark.parametrize(
    "script",
    [
        "m.html = BANNER + m.html",
        'm.html = f"<html><body>{BANNER}{m.html}</body></html>"',
        'm.html = "".join([BANNER, m.html])',
        'm.html = "%s%s" % (BANNER, m.html)',
        'm.html = BANNER + (m.html or "")',
        'm.html = BANNER + (m.html if m.html else "")',
        'parts = [BANNER]\nparts.append(m.html)\nm.html = "".join(parts)',
        "a, b = m.html, m.text\nm.html = BANNER + a",
        "a, b = m.text, m.html\nb = BANNER + b\nm.html = b",
        'setattr(m, "html", BANNER + getattr(m, "html"))',
        "m.html = (lambda: BANNER + m.html)()",
        'm.html = BANNER + "".join([line for line in m.html.splitlines() if line])',
        'm.html = BANNER + m.html + ("" if m.subject else "!")',
        "old = m.html\nfor _ in range(3): m.html = BANNER + old",
        "if BANNER not in m.html: m.html = BANNER + m.html",
        'old = m.html\nm.html = old.replace("<body>", BANNER) if "<body>" in old else BANNER + old',
    ],
)
@pytest.mark.parametrize(("before", "after"), [("", ""), (TEXT_BANNER, ""), ("", TEXT_BANNER)])
def test_banner_does_not_hide_plain_mail(script, before, after):
    sent = run(plain(), before, script, after)
    assert text_of_html(sent.html) == f"External sender\n\n{TEXT}"
    assert sent.text == ("External sender\r\n\r\n" if before or after else "") + TEXT


@pytest.mark.parametrize("script", ["m.html += BANNER", "m.html = m.html + BANNER", 'm.html = f"{m.html}{BANNER}"'])
@pytest.mark.parametrize("text", [TEXT, "👍", "会議", "sender external"])
def test_html_footer_follows_the_plain_text(script, text):
    assert text_of_html(run(plain(text), script).html) == f"{text}\n\nExternal sender"


@either_order
def test_banner_does_not_bring_back_redacted_words(order):
    sent = run(plain(), *["m.html = BANNER + m.html", 'm.text = m.text.replace("4711", "X")'][::order])
    assert "Your code" in sent.html
    assert b"4711" not in sent.content


@pytest.mark.parametrize("edit", ['"code", "key"', '"style=", "class="'])
@pytest.mark.parametrize("text", ['m.text.replace("4711", "X")', '"Removed"'])
def test_edited_banner_copy_does_not_keep_redacted_words(edit, text):
    sent = run(plain(), "m.html = BANNER + m.html", f"m.html = m.html.replace({edit})", f"m.text = {text}")
    assert "4711" not in sent.html + sent.text


@either_order
def test_html_only_mail_gets_the_banner_once(order):
    sent = run(HTML, *["m.html = BANNER + m.html", TEXT_BANNER][::order])
    assert sent.text.split() == text_of_html(sent.html).split() == ["External", "sender", "Hello"]
    assert "text/plain" in list_types(sent.content)


@pytest.mark.parametrize("lines", list(permutations(["m.html = BANNER + m.html", TEXT_BANNER, 'm.append("Footer")'])))
def test_banner_and_footer_combine_in_any_order(lines):
    sent = run(PLAIN, *lines)
    assert [body.count(word) for body in (sent.text, sent.html) for word in ("Hello", "Footer")] == [1] * 4


@pytest.mark.parametrize("script", [TEXT_BANNER, 'm.text += " External sender"'])
@pytest.mark.parametrize("content", [PDF, b"\r\n"])
def test_mail_without_a_body_gets_the_banner_once(content, script):
    assert run(content, "m.html += BANNER", script).text.split() == ["External", "sender"]


def test_deliberate_second_banner_in_the_text_stays():
    sent = run(HTML, "m.html = BANNER + m.html", 'm.text = "Ticket " + m.text')
    assert sent.text.split() == ["Ticket", "External", "sender", "Hello"]


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("m.html = BANNER", BANNER),
        ("if not (lambda: bool(m.html))(): m.html = BANNER", BANNER),
        ('if (lambda: m.html == "")(): m.html = BANNER', BANNER),
        ('if not m.html: m.html = BANNER; return\nx = ""', BANNER),
        ('m.html = "A" + m.html\nm.html = BANNER', BANNER),
        ("if not m.html: m.html = BANNER", BANNER),
        ('if m.html.strip() == "": m.html = BANNER', BANNER),
        ("if m.html: return\nm.html = BANNER", BANNER),
        ("old = m.html\nif not old: m.html = BANNER", BANNER),
        ("is_plain = not m.html\nif is_plain: m.html = BANNER", BANNER),
        ("print(len(m.html), m.html)\nm.html = BANNER", BANNER),
        ("m.html = m.html.strip()\nif not m.html: m.html = BANNER", BANNER),
        ("m.html = m.html or BANNER", BANNER),
        ('if re.search("Hello", m.html + m.text): m.html = BANNER', BANNER),
        ('m["old"] = m.html + m.text\nm.html = BANNER\nm.text = "Blocked"', BANNER),
        ('m["old"] = m.html + m.text\nm.text = "Blocked"\nm.html = BANNER', BANNER),
        ('m.html = f"<b>{m.text}</b>"', "<b>Hello</b>"),
        ("m.html = BANNER + (m.html or m.text)", BANNER + "Hello"),
        ("m.html += BANNER\nm.html += m.text", BANNER + "Hello"),
        ('m.html = m.html.replace("a", "b")', ""),
    ],
)
def test_deliberate_html_is_used_as_it_is(script, expected):
    assert run(PLAIN, script).html == expected


def test_deliberate_export_gets_an_ordinary_string():
    assert "<string></string>" in xmlrpc.client.dumps((receive(PLAIN).html,))


@either_order
@pytest.mark.parametrize("content", [SIGNED, ENCRYPTED, CALENDAR, PLAIN])
def test_mail_that_gets_no_footer_gets_no_logo(content, order):
    assert run(content, *[ATTACH_LOGO, 'assert not m.append("", LOGO)'][::order]).content == HEADER + content


@either_order
@pytest.mark.parametrize("content", [PLAIN, multipart(b"mixed", PLAIN, PDF)])
def test_plain_footer_has_no_logo(content, order):
    sent = run(content, *[ATTACH_LOGO, 'm.subject = "New"', 'assert m.append("Grüße", LOGO)'][::order])
    assert (list_types(sent.content), sent.subject) == (list_types(content), "New")
    assert sent.text.split() == ["Hello", "Grüße"]


@either_order
@pytest.mark.parametrize(
    ("content", "script"),
    [
        (PLAIN, "m.html = LOGO"),
        (SIGNED, "m.html = LOGO"),
        (PLAIN, 'm.append("A", LOGO)\nm.html = LOGO'),
        (PLAIN, 'm.append("See the image")'),
        (HTML, 'm.append("A", LOGO)'),
    ],
)
def test_deliberate_inline_image_is_attached(content, script, order):
    assert [file.content_id for file in run(content, *[ATTACH_LOGO, script][::order]).attachments].count("logo") == 1


PIECES = multipart(b"mixed", plain("Keep\r\nthis old"), IMAGE, plain("Same"), IMAGE, plain("Drop that old"))


@pytest.mark.parametrize(
    ("value", "pieces"),
    [
        ('m.text.replace("old", "new")', ["Keep\r\nthis new", "Same", "Drop that new"]),
        ('"\\n".join(m.text.upper().splitlines())', ["KEEP\r\nTHIS OLD", "SAME", "DROP THAT OLD"]),
        ('m.text.replace(" old", "\\r\\nnew")', ["Keep\r\nthis\r\nnew", "Same", "Drop that\r\nnew"]),
        ('"A\\n" + m.text + "\\nZ"', ["A\r\nKeep\r\nthis old", "Same", "Drop that old\r\nZ"]),
        ('"A\\n\\n" + m.text.replace("old", "new")', ["A\r\n\r\nKeep\r\nthis new", "Same", "Drop that new"]),
    ],
)
def test_each_piece_keeps_its_words(value, pieces):
    assert list_pieces(run(PIECES, f"m.text = {value}")) == pieces


def test_deliberate_new_text_with_as_many_lines_stays_in_one_piece():
    assert list_pieces(run(PIECES, 'm.text = "a\\nb\\nc\\nd"')) == ["a\r\nb\r\nc\r\nd", "", ""]


@pytest.mark.parametrize(
    "content",
    [
        CALENDAR,
        multipart(b"alternative", PLAIN, CALENDAR),
        multipart(b"alternative", PLAIN, b"Content-Type: text/x-amp-html\r\n\r\na"),
        multipart(b"report", PLAIN, b"Content-Type: message/delivery-status\r\n\r\nStatus: 5.0.0"),
    ],
)
def test_other_form_of_the_message_is_inline(content):
    assert [file.disposition for file in receive(content).attachments] == ["inline"]


@pytest.mark.parametrize("subtype", [b"alternative", b"report", b"mixed"])
def test_deliberate_filter_still_sees_files_as_attachments(subtype):
    content = multipart(subtype, PLAIN, PDF, b"Content-Disposition: attachment\r\n" + CALENDAR)
    assert [file.disposition for file in receive(content).attachments] == ["attachment"] * 2


def find_footers(content, arguments='"Footer"'):
    pieces = list_pieces(run(content, f"assert m.append({arguments})"))
    return [index for index, piece in enumerate(pieces) if "Footer" in piece]


@pytest.mark.parametrize(
    ("content", "indexes"),
    [
        (multipart(b"mixed", PLAIN, multipart(b"alternative", PLAIN, HTML), PLAIN), [1, 2]),
        (multipart(b"mixed", HTML, PLAIN), [0]),
        (multipart(b"mixed", PLAIN, PDF, plain("\r\n")), [0]),
        (multipart(b"alternative", PLAIN, multipart(b"mixed", HTML, PDF, html("<body><br>&nbsp;</body>"))), [0, 1]),
    ],
)
def test_footer_appears_once_and_not_in_a_blank_piece(content, indexes):
    assert find_footers(content) == indexes


def test_deliberate_footers_keep_their_place():
    assert find_footers(b"Content-Type: multipart/alternative\r\n\r\n") == [0]
    assert find_footers(PIECES) == [2]
    assert find_footers(multipart(b"mixed", HTML, PDF, html(LOGO))) == [1]
    assert find_footers(multipart(b"mixed", HTML, PLAIN), '"Footer", ""') == [1]
    assert find_footers(multipart(b"alternative", PLAIN, CALENDAR)) == [0]
    assert find_footers(HTML, '"", "Footer"') == [0]
