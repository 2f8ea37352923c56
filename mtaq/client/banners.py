"""Make ``message.html = BANNER + message.html`` work on mail that has only plain text, or only HTML."""

from __future__ import annotations

import html
import re
from types import FrameType

from mtaq.client.read_usage import Usage, classify_read
from mtaq.protocols.mime.editor import BodyEditor
from mtaq.protocols.mime.markup import text_of_html
from mtaq.protocols.mime.part_writer import find_html_end, to_crlf
from mtaq.protocols.mime.text_changes import find_additions, measure_overlap, shares_words

#: HTML that repeats more of the text than this is a rendering of it.
_MIN_RENDERED_FRACTION = 0.8
_COPY_TAG = '<pre style="white-space: pre-wrap; font-family: inherit">'
#: A sanitizer may have rewritten the tag.
_find_copy = re.compile(r"<pre\b.*?(?:</pre>|\Z)", re.DOTALL | re.IGNORECASE).search


class BannerGuard:
    """Applies one message's assignments of ``text`` and ``html``, in any order.

    HTML that is built on plain mail's empty ``html`` would hide the text, so it gets a copy of the text. The copy
    follows later assignments, so that it never shows words that the script has removed.
    """

    def __init__(self) -> None:
        self._usage: Usage | None = None  # of the empty HTML, other than in conditions
        self._original_text: str | None = None  # of the first body, before any assignment
        self._copy = ""  # the markup that was added to show the text
        self._statements: dict[tuple[object, int], Usage] = {}  # the assignments that have needed a copy
        self._converted_text: str | None = None  # of mail without plain text, before the HTML was assigned

    def record_empty_read(self, caller: FrameType) -> None:
        """Record that *caller* is reading the HTML of mail that has none."""
        if (usage := classify_read(caller.f_code, caller.f_lasti)) != "condition":
            self._usage = usage

    def record_footer(self) -> None:
        """Record that ``append`` has added to the text, so that a future copy includes the footer."""
        if not self._copy:
            self._original_text = None

    def set_html(self, editor: BodyEditor, markup: str, caller: FrameType) -> bool:
        """Like ``BodyEditor.set_html``, for an assignment in *caller*."""
        old_markup, usage, self._usage = editor.html, self._usage, None
        is_first_change = markup != old_markup and self._converted_text is None
        if is_first_change and (editor.is_text_converted or not editor.text.strip()):
            self._converted_text = editor.text
        if not editor.set_html(markup):
            return False
        statement = caller.f_code, caller.f_lasti
        if old_markup:  # a loop over recipients may build on the same empty value again
            usage = None if _find_copy(markup) else self._statements.get(statement)
        if usage is None:
            self._update_copy(editor)
        elif copy := self._make_copy(editor, markup):
            additions = find_additions(self._original_text or "", editor.first_text)
            is_footer = not additions[0] if additions and any(additions) else usage == "start"
            end = find_html_end(markup)
            position = 0 if is_footer and end == len(markup) else end
            editor.set_html(markup[:position] + copy + markup[position:])
            self._copy, self._statements[statement] = copy, usage
        return True

    def set_text(self, editor: BodyEditor, text: str) -> bool:
        """Like ``BodyEditor.set_text``."""
        if self._original_text is None:
            self._original_text = editor.first_text
        is_changed = to_crlf(text) != to_crlf(editor.text)
        if is_changed and self._converted_text is not None and editor.is_text_converted:
            text = _remove_repeated_additions(self._converted_text, editor.text, text)
        if is_changed:
            if self._copy and to_crlf(editor.text).strip() not in to_crlf(text):
                # Words were removed, so the copy must be replaced even if the script has edited it.
                match = _find_copy(editor.html, max(editor.html.find(_COPY_TAG), 0))
                self._copy = match[0] if match else ""
            editor.write_text(text)
            self._update_copy(editor)
        return is_changed

    def _update_copy(self, editor: BodyEditor) -> None:
        if self._copy and self._copy in editor.html:
            before, _, after = editor.html.partition(self._copy)
            self._copy = self._make_copy(editor, before + after)
            editor.set_html(before + self._copy + after)

    def _make_copy(self, editor: BodyEditor, markup: str) -> str:
        """Return the plain text as HTML; empty if *markup* shows it, or if the script has replaced it."""
        text = editor.first_text
        original = self._original_text = text if self._original_text is None else self._original_text
        if to_crlf(original).strip() in to_crlf(text):
            text = original  # without the plain version of the banner
        elif not shares_words(original, text) and measure_overlap(text, original) < 1 / 3:
            return ""
        if measure_overlap(text, text_of_html(markup)) > _MIN_RENDERED_FRACTION:
            return ""
        return f"{_COPY_TAG}{html.escape(to_crlf(text), quote=False)}</pre>"


def _remove_repeated_additions(original: str, converted: str, text: str) -> str:
    """Return *text* without a banner or footer that it has twice, because the *converted* HTML already had it."""
    inner, outer = find_additions(original, converted), find_additions(converted, text)
    if inner is None or outer is None:
        return text
    if not original and not outer[0]:  # without a body, a footer looks like a banner
        inner = inner[::-1]
    before, after = (
        "" if shares_words(old, new) or shares_words(new, old) else old for old, new in zip(inner, outer, strict=True)
    )
    return outer[0] + before + original + after + outer[1]
