"""Editing a message in a script. The MIME details are in ``tests/unit/protocols/mime/test_editor.py``."""

from __future__ import annotations

import base64
import copy
import pickle
import warnings

import orjson
import pytest
from tnefparse import TNEF

from mtaq.client import BadMessage
from mtaq.client.editing import APPEND_SKIPPED_NOTE, HTML_UNCHANGED_NOTE, SIGNATURE_NOTE, TNEF_NOTE
from mtaq.client.testing import make_message
from mtaq.config.storage import parse_storage_address
from mtaq.deliver.intake import prepare_content
from mtaq.examples.webhook import as_parsed
from mtaq.model.codec import encode_content
from mtaq.model.copies import identify_body
from mtaq.model.outbox import decode_outbox
from mtaq.protocols.mime.extract import extracted
from mtaq.storage.content.directory import prepare_directory
from mtaq.storage.content.offload import store_content
from mtaq.storage.content.store import MessageStore
from tests.unit.protocols.mime import test_tnef as tnef
from tests.unit.protocols.mime.test_editor import CHARSETS, HTML, IMAGE, PDF, PLAIN, multipart

HEADER = b"From: ada@example.org\r\nTo: bob@example.com\r\nSubject: Old\r\n"
MAIL = HEADER + multipart(b"mixed", multipart(b"alternative", PLAIN, HTML), IMAGE, PDF)


def receive(content=MAIL, **properties):
    """Return a message with exactly this content."""
    envelope = {"envelope": "ada@example.org", "recipient": "bob@example.com"}
    summary = {"size": len(content), "extracted": extracted(content, *envelope.values(), full=True)}
    return make_message(envelope | summary | dict([encode_content(content)]) | properties)


def deliver(message):
    """Return the message as delivery would send it."""
    return receive(prepare_content(decode_outbox(message.encode("outbox").body))[0])


@pytest.mark.parametrize("content", [MAIL, b"To: a@example.com\r\n\r\n", b"To: a@example.com", HEADER + IMAGE])
def test_typical_script_works_without_subject_body_or_filename(content):
    message = receive(content)
    subject = message.subject
    assert not any(file.filename.endswith(".exe") for file in message.attachments)
    message.subject = "[EXTERNAL] " + message.subject
    assert message.append("Sent by Example Ltd")
    sent = deliver(message)
    assert sent.subject == f"[EXTERNAL] {subject}".strip()
    assert sent.text.endswith("Sent by Example Ltd\r\n")
    assert sent.attachments == receive(content).attachments


def test_assigning_unchanged_values_does_nothing():
    message = receive(MAIL.replace(b"Old", b"=?iso-8859-1?q?=E4?=\r\n  b"))
    before = orjson.dumps(dict(message))
    for name in ("subject", "text", "html", "envelope", "recipient"):
        setattr(message, name, getattr(message, name))
    message.headers.update(message.headers)
    assert orjson.dumps(dict(message)) == before


def test_every_view_shows_the_edits():
    message = receive()
    message["extracted"]["own"] = 1
    for file in message.attachments:
        file.remove()
        message.subject += "!"
    message.attach("Grüße.txt", "Grüße")
    message.text, message.html = "Text", "<b>HTML</b>"
    message.recipient, message.envelope = "QA <qa@example.org>", ""
    del message.headers["to"]
    assert message["extracted"] == extracted(message.content, "", "qa@example.org", full=True) | {"own": 1}
    assert message["size"] == len(message["mime"].encode())
    assert message.email().get_body(("html",)).get_content() == "<b>HTML</b>"
    for view in (message, deliver(message)):
        assert (view.subject, view.text, view.html, "To" in view.headers) == ("Old!!", "Text", "<b>HTML</b>", False)
        assert view.attachments == [("Grüße.txt", "text/plain", "Grüße".encode())]


def test_edits_combine_with_direct_changes_to_the_content():
    message = receive()
    _, pdf = message.attachments
    message.append("One")
    message["mime"] = message["mime"].replace("One", "Two")
    message.content = b"X-A: b\r\n" + message.content
    pdf.remove()
    pdf.remove()
    assert (message.text.split(), message.headers["x-a"], len(message.attachments)) == (["Hello", "Two"], "b", 1)


@pytest.mark.parametrize(
    "subject",
    ["a\r\nBcc: eve@example.net", "a\n\nb\0", "Grüße " * 300 + "x", "x" * 2000, "=?utf-8?q?a=0Ab?=", "\ud800a"],
)
def test_any_subject_can_be_assigned_and_never_adds_a_header(subject):
    message = receive()
    message.subject = subject
    sent = deliver(message)
    assert sent.subject.split() == subject.replace("\0", "").replace("\ud800", "").split()
    assert (sent.email().keys(), sent.text) == (receive().email().keys(), "Hello")
    assert all(len(line) <= 998 and line.isascii() for line in sent.content.splitlines())


def test_raw_8bit_subject_is_read_in_the_charset_of_the_body():
    content = b"Subject: \xe4\xe0\r\n" + multipart(b"mixed", b"Content-Type: text/plain; charset=windows-1251\r\n\r\na")
    message = receive(content)
    message.attach("a", b"")
    message.subject = "[A] " + message.subject
    assert deliver(message).subject == "[A] да"


@pytest.mark.parametrize("name", [b"=?utf-8?q?M=C3=BCller=2C_eve=40example=2Enet?=", b'"=?utf-8?q?a=22=2C_b?="'])
def test_copying_an_address_header_keeps_its_one_address(name):
    message = receive(b"From: %b <ada@example.org>\r\n\r\n" % name)
    message.headers["Reply-To"] = message.headers["From"]
    sent = deliver(message)
    assert [address.addr_spec for address in sent.email()["Reply-To"].addresses] == ["ada@example.org"]
    assert sent.headers["Reply-To"] == message.headers["From"]


def test_headers_show_json_edits_and_the_later_edit_wins():
    message = receive(headers={"replace": {"subject": "JSON"}, "remove": "X-Tag", "prepend": {"X-A": "1", "X-B": "2"}})
    message.subject = "[A] " + message.subject
    message.headers.add("X-Tag", "a")
    message.headers.add("X-Tag", "b")
    del message.headers["x-a"], message.headers["missing"]
    for view in (message, deliver(message)):
        assert (view.subject, view.headers.get_all("x-tag")) == ("[A] JSON", ["b", "a"])
        assert (view.headers.get("X-A"), view.headers.get_all("X-B")) == (None, ["2"])


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (lambda message: setattr(message, "recipient", "a@example.org, b@example.org"), ValueError),
        (lambda message: setattr(message, "recipient", ""), ValueError),
        (lambda message: setattr(message, "recipient", ["a@example.org"]), TypeError),
        (lambda message: setattr(message, "envelope", "a@example.org\r\nRCPT TO:<b@example.org>"), ValueError),
        (lambda message: setattr(message, "text", b"bytes"), TypeError),
        (lambda message: setattr(message, "content", "text"), TypeError),
        (lambda message: message.headers.add("X-A: b\r\nBcc", "c"), BadMessage),
        (lambda message: message.headers.add("X-Score", 5), TypeError),
        (lambda message: message.attach(b"content", "a.txt"), TypeError),
        (lambda message: message.attach("a", b"", "text/plain\r\nBcc: a"), ValueError),
        (lambda message: message.attach("a", b"", content_id="a\r\nb"), ValueError),
        (lambda message: setattr(message.attachments[0], "filename", "b"), AttributeError),
    ],
)
def test_invalid_edit_raises_and_changes_nothing(change, error):
    message = receive()
    with pytest.raises(error):
        change(message)
    assert (message.content, message.recipient, message.envelope) == (MAIL, "bob@example.com", "ada@example.org")


@pytest.mark.parametrize(
    "change",
    [
        lambda message: setattr(message, "recipients", ["qa@example.org"]),
        lambda message: setattr(message, "headers", {"X-A": "b"}),
        lambda message: setattr(message, "append", "Footer"),
        lambda message: message.attachments.clear(),
        lambda message: message.attachments.remove(message.attachments[0]),
        lambda message: message["extracted"].update(subject="New"),
        lambda message: (message["extracted"]["to"].clear(), message.append("Footer")),
        lambda message: message.email().replace_header("Subject", "New"),
        lambda message: message.email().get_body().set_payload("New"),
    ],
)
def test_edit_without_effect_warns_in_a_loop_and_raises_when_strict(change):
    message = receive()
    with pytest.warns(UserWarning, match="no effect"):
        change(message), message.encode("outbox")
    message = receive()
    message.is_strict = True
    with pytest.raises((AttributeError, TypeError), match="no effect"):
        change(message), message.encode("outbox")


def test_scripts_can_keep_their_own_data_on_a_message():
    message = receive(key="order-17")
    with pytest.warns(UserWarning, match="no effect|custom property") as warned:
        message.notes, message.headers, message["subject"] = 5, {"a": 1}, "Mine"
    assert [warning.filename for warning in warned] == [__file__] * 3
    assert (message.notes, message.headers, message["subject"], message.subject) == (5, {"a": 1}, "Mine", "Old")
    message.append("Footer")
    assert message["key"] == "order-17"


def test_reading_and_effective_edits_are_not_reported():
    message = receive()
    message.is_strict = True
    with warnings.catch_warnings(action="error"):
        message._own = message["extracted"]["own"] = message["extracted"]["subject"]
        message.attachments.sort()
        copy.deepcopy(message.email()).replace_header("Subject", "A copy")
        mail = message.email()
        mail.replace_header("Subject", "New")
        message.content = mail.as_bytes()
        message.email().as_bytes()
        assert deliver(message).subject == message["extracted"]["subject"] == "New"


@pytest.mark.parametrize(("label", "codec", "text"), CHARSETS)
def test_email_object_decodes_text_like_the_message(label, codec, text):
    header = f"Content-Type: text/plain{label and '; charset=' + label}\r\n\r\n"
    assert receive(header.encode() + text.encode(codec)).email().get_content() == text


def test_attachments_have_a_content_id_and_disposition_but_remain_triples():
    message = receive()
    files = pickle.loads(pickle.dumps(message.attachments))
    assert files == [("", "image/png", b"PNG"), ("a.pdf", "application/pdf", b"PDF")]
    expected = [("logo", "inline"), ("", "attachment")]
    assert [(file.content_id, file.disposition) for file in files] == expected
    assert [(file["content_id"], file["disposition"]) for file in as_parsed(message)["attachments"]] == expected


SIGNED = multipart(b"signed", multipart(b"mixed", PLAIN, PDF), b"Content-Type: application/pgp-signature\r\n\r\nSIG")


@pytest.mark.parametrize(
    "content",
    [
        SIGNED,
        multipart(b"related", SIGNED, PLAIN),
        multipart(b"encrypted", b"Content-Type: application/pgp-encrypted\r\n\r\nVersion: 1", PDF),
        b"Content-Type: application/pkcs7-mime; smime-type=enveloped-data\r\n\r\nDATA",
        b"\r\n-----BEGIN PGP SIGNED MESSAGE-----\r\nHash: SHA256\r\n\r\nHello\r\n",
        b"\r\n-----BEGIN PGP MESSAGE-----\r\n",
    ],
)
def test_append_skips_signed_and_encrypted_mail_but_replacing_does_not(content):
    message = receive(HEADER + content)
    assert not message.append("Footer")
    assert (message.content, message.notes) == (HEADER + content, [APPEND_SKIPPED_NOTE])
    message.text = "New"
    assert (deliver(message).text, message.notes[1:]) == ("New", [SIGNATURE_NOTE])


def test_attachment_is_removed_from_signed_mail():
    message = receive(HEADER + SIGNED)
    message.attachments[0].remove(note="Removed")
    assert (b"PDF" in message.content, message.text, message.notes) == (False, "Hello\nRemoved", [SIGNATURE_NOTE])


@pytest.mark.parametrize("media_type", [b"message/rfc822", b"application/pkcs7-mime"])
def test_signed_attachment_does_not_prevent_appending(media_type):
    message = receive(multipart(b"alternative", PLAIN, b"Content-Type: %b\r\n\r\n%b" % (media_type, SIGNED)))
    assert message.append("Footer")
    assert message.attachments[0].content == SIGNED


def test_trace_notes_that_only_the_plain_text_was_replaced():
    message, other_message = receive(), receive()
    message.text = other_message.text = other_message.html = "New"
    message.encode("outbox"), other_message.encode("outbox")
    assert (message.notes, other_message.notes) == ([HTML_UNCHANGED_NOTE], [])


def receive_winmail():
    files = tnef.attachment(b"a.exe", b"MZ1") + tnef.attachment(b"b.txt", b"B") + tnef.attachment(b"c.exe", b"MZ2")
    container = tnef.SIGNATURE + tnef.item(TNEF.ATTBODY, b"Hello\0", level=1) + files
    header = b"Content-Type: application/ms-tnef\r\nContent-Transfer-Encoding: base64\r\n\r\n"
    return receive(HEADER + multipart(b"mixed", b"\r\n", header + base64.encodebytes(container)))


def test_removing_a_file_from_winmail_dat_unpacks_the_rest():
    message = receive_winmail()
    for file in message.attachments:
        if file.filename.endswith(".exe"):
            file.remove()
    sent = deliver(message)
    assert (sent.text, [file.filename for file in sent.attachments]) == ("Hello", ["b.txt"])
    assert b"ms-tnef" not in sent.content


def test_body_in_winmail_dat_can_be_replaced_and_survives_appending():
    message = receive_winmail()
    message.append("Footer")
    assert (deliver(message).text.split(), message.notes) == (["Hello", "Footer"], [TNEF_NOTE])
    message.text = "New"
    assert (deliver(message).text, len(message.attachments), b"ms-tnef" in message.content) == ("New", 3, False)


LARGE_MAIL = MAIL.replace(b"\r\nPDF", b"\r\nPDF" + b"x\r\n" * 10_000)


@pytest.fixture
def store(tmp_path):
    prepare_directory(tmp_path / "store", tmp_path / "record")
    return MessageStore(parse_storage_address(str(tmp_path / "store")), timeout_s=60, threads=1)


def receive_stored(store, **properties):
    message = make_message(store_content(receive(LARGE_MAIL, **properties), store))
    message.store = store
    return message


def test_header_edits_of_stored_mail_need_no_store_access(store):
    message = receive_stored(store)
    key, message.store = message["key"], None
    message.subject = "[A] " + message.subject
    published = orjson.loads(message.encode("outbox").body)
    assert (published["key"], published["size"]) == (key, len(LARGE_MAIL) + 4)
    assert "Subject: [A] Old\r\n" in published["mime-header"]


def test_edited_copies_share_one_stored_object_and_keep_their_ids(store):
    keys = set()
    for recipient in ("a@example.com", "b@example.com"):
        message = receive_stored(store, recipient=recipient)
        message.append("Footer")
        message.subject = "New"
        message.attach("a.txt", "A")
        queued = message.encode("outbox")
        assert f"/{identify_body(queued.publish_id, queued.body).id}/" in queued.publish_id
        published = make_message(orjson.loads(queued.body))
        published.store = store
        assert ("mime" in published, published.content) == (False, message.content)
        keys.add(published["key"])
    assert len(keys) == 1
    assert len(list(store.backend.list_objects())) == 2


def test_edited_content_stays_in_the_queue_if_it_is_small_or_cannot_be_stored(store, tmp_path):
    small_message, large_message = receive_stored(store), receive_stored(store)
    small_message.attachments[1].remove()
    assert "key" not in orjson.loads(small_message.encode("outbox").body)
    large_message.append("Footer")
    (tmp_path / "store").rename(tmp_path / "unmounted")
    assert deliver(large_message).content == large_message.content


def test_assigned_content_stays_inline_for_another_scripts_queue(store):
    message = receive_stored(store)
    message.content = message.content + b"\r\n"
    assert "mime" in orjson.loads(message.encode("next-step").body)
    assert "mime" not in orjson.loads(message.encode("outbox").body)
