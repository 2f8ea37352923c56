"""Keep a footer's logo out of mail that does not get the HTML footer."""

from __future__ import annotations

import re
from urllib.parse import unquote

from mtaq.protocols.mime.editor import BodyEditor

_CID_URL = re.compile(r"""cid:([^\s"'<>)]++)""", re.IGNORECASE)


class InlineImages:
    """The images that a script attaches to one message with a Content-ID, before or after the HTML that shows them.

    Attributes:
        withheld: The filename, type and content of each image that waits for HTML to refer to it, by Content-ID.
    """

    def __init__(self) -> None:
        self.withheld: dict[str, tuple[str, str, bytes]] = {}
        self._attached: dict[str, tuple[str, str, bytes]] = {}
        self._skipped_ids: set[str] = set()  # from footers that were not added

    def attach(self, editor: BodyEditor, filename: str, content_type: str, content: bytes, content_id: str) -> None:
        """Attach an image, unless nothing shows it and it belongs to a skipped footer or would break the message."""
        is_unwanted = content_id in self._skipped_ids or editor.is_protected or editor.is_bare_invitation
        if is_unwanted and content_id not in _find_content_ids(editor.html):
            self.withheld[content_id] = filename, content_type, content
        else:
            self._attached[content_id] = filename, content_type, content
            editor.attach(filename, content_type, content, content_id)

    def update(self, editor: BodyEditor, footer: str = "") -> None:
        """Add or withdraw images after a change to the HTML, or an attempt to append the markup *footer*."""
        footer_ids = _find_content_ids(footer)
        if not footer_ids and not self.withheld:
            return
        used_ids = _find_content_ids(editor.html)
        self._skipped_ids = (self._skipped_ids | footer_ids) - used_ids
        for content_id in [each for each in self._attached if each in self._skipped_ids]:
            self.withheld[content_id] = self._attached.pop(content_id)
            editor.undo_attach(content_id)
        for content_id in [each for each in self.withheld if each in used_ids]:
            editor.attach(*self.withheld.pop(content_id), content_id)


def _find_content_ids(markup: str) -> set[str]:
    return {form for match in _CID_URL.finditer(markup) for form in (match[1], unquote(match[1]))}
