"""A parsed message is freed as soon as the script is done with it."""

from __future__ import annotations

import copy
import gc
import weakref

import pytest

from mtaq.protocols.mime.editor import BodyEditor
from tests.unit.client.test_editing import HEADER, MAIL, SIGNED, receive
from tests.unit.client.test_parser_limits import FILE, LARGE_RTF, winmail
from tests.unit.protocols.mime.test_editor import HTML, PLAIN


def use_everything(content):
    message = receive(HEADER + content)
    dict(message.headers), message.reply_text, message.email()
    message.attach("logo.png", b"PNG", content_id="new")
    message.append("Footer", '<img src="cid:new">')
    for file in message.attachments:
        file.remove("Removed")
    message.html = "Banner" + message.html
    message.text = "Banner" + message.text
    message.encode("outbox")
    return [weakref.ref(each) for each in (message, message._editor, *message._editor.root.walk())]


@pytest.mark.parametrize("content", [MAIL, PLAIN, HTML, SIGNED, winmail(LARGE_RTF + FILE)], ids=range(5))
def test_reading_and_editing_leave_no_reference_cycles(content):
    use_everything(content)  # imports leave garbage
    gc.collect(0)
    gc.disable()
    try:
        assert [reference() for reference in use_everything(content) if reference() is not None] == []
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect(0)
        assert HEADER + content not in [each for each in gc.get_referents(*gc.garbage) if isinstance(each, bytes)]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()


def test_deep_copy_is_edited_independently():
    original = BodyEditor(MAIL)
    editor = copy.deepcopy(original)
    editor.remove(editor.attachments[1])
    assert (original.to_bytes(), b"PDF" in editor.to_bytes()) == (MAIL, False)
