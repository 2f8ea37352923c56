"""A message's text, HTML and attachments, as a mail client would show them."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from typing import Literal, NamedTuple

from mtaq.protocols.mime import tnef
from mtaq.protocols.mime.describe import PartReader
from mtaq.protocols.mime.markup import Budget, text_of_html
from mtaq.protocols.mime.parts import MimePart, parse_parts

#: The machine-readable parts of a ``multipart/report`` (RFC 6522).
_REPORT_TYPES = (
    "message/delivery-status", "message/global-delivery-status", "message/disposition-notification",
    "message/global-disposition-notification", "message/feedback-report", "message/global-headers",
    "text/rfc822-headers",
)  # fmt: skip


class _AttachmentFields(NamedTuple):
    filename: str
    content_type: str
    content: bytes


class Attachment(_AttachmentFields):
    """A decoded attachment.

    As a tuple it has only ``filename``, ``content_type`` and ``content``, because scripts unpack it.

    Attributes:
        filename: The sender's name for the file, which may be empty or contain a path.
        content_type: The media type, such as ``application/pdf``.
        content: The decoded bytes.
        content_id: The ID that the HTML refers to with ``cid:``, without angle brackets; empty if there is none.
        disposition: ``inline`` or ``attachment``. Without a Content-Disposition, a part is ``inline`` if it has a
            Content-ID or is a form of the message itself, such as an invitation or a bounce's status.
    """

    content_id: str = ""
    disposition: str = "attachment"

    @property
    def media_type(self) -> str:
        """The former name of ``content_type``."""
        return self.content_type

    @property
    def data(self) -> bytes:
        """The former name of ``content``."""
        return self.content


class DecodedPart(NamedTuple):
    """The content of a leaf part.

    Attributes:
        kind: ``text`` or ``html`` for a body, ``file`` for an attachment, or ``tnef`` for a ``winmail.dat``.
        text: The text or HTML of a body.
        files: The attachment itself, or the files in a ``winmail.dat``.
    """

    kind: str
    text: str = ""
    files: tuple[Attachment, ...] = ()


class Body:
    """The decoded content of a message. Malformed input gives best-effort results, and nothing is sanitized."""

    def __init__(self, content: bytes) -> None:
        self.root = parse_parts(content)
        self._reader = PartReader(content)
        self._decoded: dict[MimePart, DecodedPart] = {}
        #: The first ``winmail.dat``, with its text and HTML. Decoding RTF is slow, so only one body is read.
        self._tnef_body: tuple[MimePart | None, str, str] = (None, "", "")
        # Descriptions of the limits that were exceeded.
        self._tnef_file_limits: list[str] = []
        self._tnef_body_limits: list[str] = []
        self._conversion_limit = ""
        self._decode_leaves()
        parts = (self.root, *(child for part in self.root.walk() for child in part.children))
        self._unread_parts = [part for part in parts if part.exceeded_limit]
        self._unread_bodies = [part for part in self._unread_parts if self._may_hide_body(part)]

    def _may_hide_body(self, part: MimePart) -> bool:
        is_file = part in self._decoded and self._decoded[part].kind == "file"
        return not is_file or part.media_type.startswith("multipart/") or (part.parent or part).has_unread_delimiters

    def find_exceeded_limit(self, view: Literal["attachments", "text", "html", "bodies"]) -> str:
        """Describe a parser limit that hides some of *view*, as in "more than 1,000 MIME parts"; empty if none does.

        Args:
            view: An attribute, or ``bodies`` for the parts that replacing the text or HTML has to find.
        """
        if parts := self._unread_parts if view == "attachments" else self._unread_bodies:
            return parts[0].exceeded_limit
        if view == "attachments":
            return next(iter(self._tnef_file_limits), "")
        if self._tnef_body_limits:  # reading uses that body only if there is no other
            kinds = {"text": ("text", "html"), "html": ("html",), "bodies": ()}[view]
            if not any(each.kind in kinds and each.text.strip() for each in self._decode_leaves().values()):
                return self._tnef_body_limits[0]
        if view == "text":
            _ = self.text  # converts the HTML
            return self._conversion_limit
        return ""

    def _decode_leaves(self) -> dict[MimePart, DecodedPart]:
        """Return the content of each leaf part, in order. A part is decoded only once."""
        leaves = (part for part in self.root.walk() if not part.children)
        self._decoded = {part: self._decoded.get(part) or self._decode(part) for part in leaves}
        return self._decoded

    def _decode(self, part: MimePart) -> DecodedPart:
        data = part.decode()
        kind, disposition, filename = self._reader.classify(part.entity)
        if kind is not None:
            return DecodedPart(kind, self._reader.decode_text(part.entity, data))
        file = Attachment(filename, part.media_type, data)
        file.content_id = part.entity.text(b"content-id").strip(" \t<>")
        file.disposition = disposition or (
            "inline" if file.content_id or _is_message_form(part, filename) else "attachment"
        )
        return (
            self._decode_tnef(part, file) if tnef.is_tnef(part.media_type, data) else DecodedPart("file", "", (file,))
        )

    def _decode_tnef(self, part: MimePart, container: Attachment) -> DecodedPart:
        files, has_all_files = tnef.unpack(container.content, limits=self._tnef_file_limits)
        body = None
        if self._tnef_body[0] is None:
            body = tnef.read_body(container.content, limits=self._tnef_body_limits)
            self._tnef_body = (part, *(body or ("", "")))
        else:
            limits: list[str] = []
            if any(tnef.read_body(container.content, limits=limits, max_rtf_bytes=0) or limits):
                self._tnef_body_limits.append("a body in a winmail.dat other than the first")
        is_complete = body is not None and has_all_files and bool(files or any(body))
        return DecodedPart("tnef", "", (*(() if is_complete else (container,)), *(Attachment(*file) for file in files)))

    def _group_bodies(self) -> list[list[MimePart]]:
        """Return the body parts, grouped by their outermost ``multipart/alternative``; any other has its own group."""
        groups: dict[MimePart, list[MimePart]] = {}
        for part, decoded in self._decode_leaves().items():
            if decoded.kind in ("text", "html"):
                alternatives = [each for each in part.iter_ancestors() if each.media_type == "multipart/alternative"]
                groups.setdefault([part, *alternatives][-1], []).append(part)
        return list(groups.values())

    def _get_texts(self, parts: list[MimePart], kind: str) -> list[str]:
        return [decoded.text for part in parts if (decoded := self._decoded[part]).kind == kind and decoded.text]

    @cached_property
    def attachments(self) -> list[Attachment]:
        """All parts that are not text or HTML bodies, including inline images and attached messages.

        A ``winmail.dat`` is replaced by the files in it, and is listed itself only if it cannot be read completely.
        """
        return [file for decoded in self._decode_leaves().values() for file in decoded.files]

    @cached_property
    def text(self) -> str:
        """The plain text, converted from the HTML where there is no plain alternative; empty if there is neither."""
        budget = Budget()
        texts = (
            _choose_text(self._get_texts(parts, "text"), self._get_texts(parts, "html"), budget)
            for parts in self._group_bodies()
        )
        text = "\n".join(filter(None, texts))
        text = text if text.strip() else _choose_text([self._tnef_body[1]], [self._tnef_body[2]], budget)
        self._conversion_limit = budget.exceeded_limit
        return text

    @cached_property
    def html(self) -> str:
        """The HTML; empty if there is none."""
        return "\n".join(self._get_texts(list(self._decode_leaves()), "html")) or self._tnef_body[2]

    @cached_property
    def reply_text(self) -> str:
        """The text without the quoted original."""
        from mtaq.protocols.mime.quotes import remove_quotes

        return remove_quotes(self.text)


def _is_message_form(part: MimePart, filename: str) -> bool:
    """Return whether *part* is the message itself in another format, rather than a file that the sender added."""
    parent_type = part.parent.media_type if part.parent is not None else ""
    if part.media_type == "text/calendar":
        return parent_type in ("", "multipart/alternative") or (not filename and "method" in part.parameters)
    if parent_type == "multipart/report":
        return part.media_type in _REPORT_TYPES
    return parent_type == "multipart/alternative" and not filename


def _choose_text(texts: list[str], markups: list[str], budget: Budget) -> str:
    text = "\n".join(texts)
    return text if text.strip() else "\n".join(text_of_html(markup, budget) for markup in markups if markup)


def iter_attachments(content: bytes) -> Iterator[Attachment]:
    """Yield a message's attachments. Kept for copies of the examples that predate ``message.attachments``."""
    return iter(Body(content).attachments)
