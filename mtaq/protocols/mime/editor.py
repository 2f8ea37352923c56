"""Change a message's text, HTML and attachments. All other parts, headers and boundaries keep their bytes.

The same edit always gives the same bytes, so that the copies for different recipients stay identical.
"""

from __future__ import annotations

import hashlib
import re

from mtaq.protocols.mime import tnef
from mtaq.protocols.mime.body import Attachment, Body, DecodedPart
from mtaq.protocols.mime.markup import Budget, text_of_html
from mtaq.protocols.mime.part_writer import append_text, make_file_part, make_text_part, to_crlf, to_html, write_text
from mtaq.protocols.mime.parts import MimePart, get_field_name, split_fields
from mtaq.protocols.mime.text_changes import split_like

_SIGNED_OR_ENCRYPTED_TYPES = ("multipart/signed", "multipart/encrypted")
_OPAQUE_TYPES = ("application/pkcs7-mime", "application/x-pkcs7-mime", "application/pgp", "application/pgp-encrypted")
#: Longer HTML is assumed to show something.
_MAX_BLANK_HTML_CHARS = 4096
_find_pgp_armor = re.compile(r"^-----BEGIN PGP (?:SIGNED )?MESSAGE-----", re.MULTILINE).search


class BodyEditor(Body):
    """A ``Body`` that can be changed.

    Attributes:
        is_changed: Set by each method that changes anything.
    """

    def __init__(self, content: bytes) -> None:
        super().__init__(content)
        self.is_changed = False
        self._notes: set[MimePart] = set()  # the parts that stand in for removed attachments
        self._inline_parts: dict[str, MimePart] = {}  # the added files, by Content-ID
        self._wrapped_headers: dict[MimePart, tuple[bytes, bytes]] = {}  # before and after ``attach`` made a new root

    def to_bytes(self) -> bytes:
        """Return the message."""
        return b"".join(self.root.iter_bytes())

    @property
    def is_protected(self) -> bool:
        """Whether any of the message is signed or encrypted with S/MIME or PGP. Attached files don't count."""
        leaves = self._decode_leaves()
        return (
            any(part.media_type in _SIGNED_OR_ENCRYPTED_TYPES for part in self.root.walk())
            or next(iter(leaves), self.root).media_type in _OPAQUE_TYPES
            or any(_find_pgp_armor(decoded.text) for decoded in leaves.values())
        )

    @property
    def has_tnef_body(self) -> bool:
        """Whether a ``winmail.dat`` has a body of its own, which Outlook shows instead of the others."""
        return any(self._tnef_body[1:])

    @property
    def is_bare_invitation(self) -> bool:
        """Whether the only body is a calendar, which clients no longer recognize inside a ``multipart/mixed``."""
        return all(
            part.media_type == ("multipart/alternative" if part.children else "text/calendar")
            for part in self.root.walk()
        )

    # Text and HTML.

    @property
    def first_text(self) -> str:
        """The plain text of the first body, to which ``set_html`` adds its alternative."""
        groups = (group for group in self._group_bodies() if group[0] not in self._notes)
        text = "\n".join(self._get_texts(next(groups, []), "text"))
        return text if text.strip() else self._tnef_body[1]

    @property
    def is_text_converted(self) -> bool:
        """Whether any of ``text`` is converted from HTML."""
        return any(map(self._has_only_html, self._group_bodies()))

    def _has_only_html(self, group: list[MimePart]) -> bool:
        return bool(self._get_texts(group, "html")) and not "".join(self._get_texts(group, "text")).strip()

    def set_text(self, text: str) -> bool:
        """Replace the plain text, or add it as an alternative to the HTML. Return whether that is a change."""
        if to_crlf(text) == to_crlf(self.text):
            return False
        self.write_text(text)
        return True

    def write_text(self, text: str) -> None:
        """Like ``set_text``, but adds the alternative even if the HTML converts to the same text."""
        self._unpack_tnef_body()
        budget = Budget()
        sources: dict[MimePart, str] = {}  # the parts that ``text`` is made of
        for group in self._group_bodies():
            if not self._has_only_html(group):
                sources |= {part: self._decoded[part].text for part in group if self._decoded[part].kind == "text"}
            else:
                markups = self._get_texts(group, "html")
                blank_parts = (part for part in group if self._decoded[part].kind == "text")
                sources[next(blank_parts, group[0])] = "\n".join(text_of_html(each, budget) for each in markups)
        if not sources:
            self._add_body(make_text_part(text))
        for index, (part, piece) in enumerate(_find_changed_parts(sources, text).items()):
            if self._decoded[part].kind == "text":
                self._write(part, piece)
            elif piece or index == 0:
                self._add_alternative(part, make_text_part(piece))
        self._finish()

    def set_html(self, markup: str) -> bool:
        """Replace the HTML, add it as an alternative, or remove it if *markup* is empty. Return whether it changed."""
        if to_crlf(markup) == to_crlf(self.html):
            return False
        self._unpack_tnef_body()
        sources = {part: decoded.text for part, decoded in self._decode_leaves().items() if decoded.kind == "html"}
        if not markup:
            self._remove_html()
        elif sources:
            for part, piece in _find_changed_parts(sources, markup).items():
                self._write(part, piece)
        elif bodies := [part for group in self._group_bodies() for part in group if part not in self._notes]:
            self._add_alternative(bodies[0], make_text_part(markup, "html"))
        else:
            self._add_body(make_text_part(markup, "html"))
        self._finish()
        return True

    def _remove_html(self) -> None:
        """Remove the HTML parts. One without a plain alternative is converted, so that no words are lost."""
        budget = Budget()
        for group in self._group_bodies():
            has_text = "".join(self._get_texts(group, "text")).strip()
            for part in [part for part in group if self._decoded[part].kind == "html"]:
                ancestors = list(part.iter_ancestors())
                if has_text:
                    self._remove(part)
                else:
                    self._replace(part, make_text_part(text_of_html(self._decoded[part].text, budget)))
                # Clients show the last alternative, which must not be the leftover images.
                if ancestors and ancestors[0].media_type != "multipart/alternative":
                    for ancestor in ancestors:
                        if ancestor.media_type in ("multipart/alternative", "multipart/related"):
                            _convert_to_mixed(ancestor)

    def append(self, text: str, markup: str | None = None) -> bool:
        """Add *text* to the plain body, and *markup* to the HTML; ``None`` escapes *text*. Return whether it did."""
        additions = {"text": text, "html": to_html(text) if markup is None and text else markup}
        kinds = tuple(kind for kind, addition in additions.items() if addition)
        last_parts = self._find_last_bodies(kinds) or self._find_last_bodies()
        if self.has_tnef_body and not any(self._decoded[part].text.strip() for part in last_parts.values()):
            additions["text"] = text and f"{self.text.rstrip()}\n\n{text}"  # or it would hide the only body
        if not last_parts and any(additions.values()):
            kind = "text" if text else "html"
            last_parts[kind] = make_text_part("", "plain" if text else "html")
            self._add_body(last_parts[kind])
            self._decode_leaves()
        for kind, part in last_parts.items():
            if addition := additions[kind]:
                if not append_text(part, self._decoded.pop(part).text, addition):
                    self._wrap(part, "mixed").insert(1, make_text_part(addition, "plain" if kind == "text" else kind))
                self._finish()
        return any(additions[kind] for kind in last_parts)

    def find_append_limit(self) -> str:
        """Describe a parser limit that could keep the reader from seeing a footer; empty if there is none."""
        if not self._unread_bodies:
            return ""
        bodies = [part for part in self._find_last_bodies().values() if self._decoded[part].text.strip()]
        edited_parts = {each for part in bodies for each in (part, *part.iter_ancestors())}
        for part in self._unread_bodies:
            is_alternative = any(each.media_type == "multipart/alternative" for each in part.iter_ancestors())
            if not bodies or part in edited_parts or is_alternative:
                return part.exceeded_limit
        return ""

    def _find_last_bodies(self, kinds: tuple[str, ...] = ("text", "html")) -> dict[str, MimePart]:
        """Return the parts, by kind, in which the message's own body ends.

        They are alternatives of each other, so that a reader sees one footer. A body with both kinds is preferred, and
        then one with HTML, because a separate plain part is usually a list's footer. Blank pieces are the last resort.
        """
        groups, budget, has_html = self._group_bodies(), Budget(), False
        best_parts: dict[str, MimePart] = {}
        best_rank = (False, 0, False)
        for group in groups:
            has_only_html, has_content = self._has_only_html(group), False
            last_parts: dict[str, MimePart] = {}
            for part in group:
                kind, parent = self._decoded[part].kind, part.parent or part
                is_resource = has_html and parent.media_type == "multipart/related" and part is not parent.children[0]
                is_digest_entry = parent.media_type == "multipart/digest"
                if is_resource or is_digest_entry or part in self._notes or (kind == "text" and has_only_html):
                    continue
                has_html |= kind == "html"
                if kind not in kinds:
                    continue
                if (len(groups) > 1 or kind in last_parts) and _is_blank(self._decoded[part], budget):
                    last_parts.setdefault(kind, part)
                else:
                    last_parts[kind], has_content = part, True
            rank = (has_content, len(last_parts), "html" in last_parts)
            if rank > best_rank or (rank == best_rank and has_content):
                best_parts, best_rank = last_parts, rank
        return best_parts

    # Attachments.

    def attach(self, filename: str, content_type: str, content: bytes, content_id: str = "") -> None:
        """Add a file. One with a *content_id* goes beside the HTML, unless that would break a signature."""
        part = make_file_part(filename, content_type, content, content_id)
        old_root, old_header = self.root, self.root.header
        html_part = self._find_last_bodies().get("html") if content_id and not self.is_protected else None
        if html_part is None or part.entity.encoding != "base64":
            self._add_to_root(part)
        else:
            related = html_part.parent
            if related is None or related.media_type != "multipart/related":
                related = self._wrap(html_part, 'related; type="text/html"')
            related.insert(len(related.children), part)
        self._finish()
        if content_id:
            self._inline_parts[content_id] = part
            if self.root is not old_root:
                self._wrapped_headers[self.root] = old_header, self.root.header + old_root.header

    def undo_attach(self, content_id: str) -> None:
        """Remove the file that ``attach`` added with *content_id*, and any multipart that only it needed."""
        part, root = self._inline_parts.pop(content_id, None), self.root
        if part is None or part.parent is None:
            return
        self._remove(part)
        self._finish()
        if root in self._wrapped_headers and len(root.children) == 1:
            (old_header, wrapped_headers), body = self._wrapped_headers.pop(root), root.children[0]
            is_unchanged = root.header + body.header == wrapped_headers
            body.parent = None
            self._replace(root, body)
            if is_unchanged:
                body.header = old_header

    def remove(self, file: Attachment, note: str | None = None) -> None:
        """Remove one of ``attachments``, if it is still there, and put a text part with *note* in its place."""
        part = self._find_part(file)
        if part is None:
            return
        if self._decoded[part].kind == "tnef":
            is_container = tnef.is_tnef(file.content_type, file.content) and file.content == part.decode()
            kept_files = () if is_container else (each for each in self._decoded[part].files if each is not file)
            self._unpack_tnef(part, tuple(kept_files))
        if not note:
            self._remove(part)
        else:
            self._notes.add(note_part := make_text_part(note))
            note_part.set_field(b"Content-Disposition", b"inline")
            if all(ancestor.media_type == "multipart/mixed" for ancestor in part.iter_ancestors()):
                self._replace(part, note_part)
                del self._decoded[part]
            else:  # here it would be hidden, or would hide the body
                self._remove(part)
                self._add_to_root(note_part)
        self._finish()

    def find_removal_limit(self, file: Attachment) -> str:
        """Describe a parser limit because of which removing *file* from a ``winmail.dat`` would lose the only text."""
        part = self._find_part(file) if self._tnef_body_limits else None
        if part is None or self._decoded[part].kind != "tnef" or tnef.is_tnef(file.content_type, file.content):
            return ""
        return "" if self.text.strip() else self._tnef_body_limits[0]

    def is_signed(self, file: Attachment) -> bool:
        """Return whether *file* is within a signed or encrypted part."""
        part = self._find_part(file)
        return part is not None and any(each.media_type in _SIGNED_OR_ENCRYPTED_TYPES for each in part.iter_ancestors())

    def _find_part(self, file: Attachment) -> MimePart | None:
        """Return the part that holds *file*. Equal files are told apart by identity."""
        leaves = self._decoded.items()
        return next((part for part, decoded in leaves for each in decoded.files if each is file), None)

    def _unpack_tnef_body(self) -> None:
        part = self._tnef_body[0]
        if part is not None and self.has_tnef_body:
            self._unpack_tnef(part, self._decoded[part].files)
            self._remove(part)

    def _unpack_tnef(self, container: MimePart, files: tuple[Attachment, ...]) -> None:
        """Add *files* and the body of a ``winmail.dat`` as ordinary parts, because its format cannot be written."""
        if container is self._tnef_body[0]:
            text, markup = self.text, self.html
            self._tnef_body = (container, "", "")
            self._finish()
            self.set_text(text)
            self.set_html(markup)
        for file in files:
            if not tnef.is_tnef(file.content_type, file.content):  # the files in an inner container are listed too
                self._add_to_root(part := make_file_part(*file))
                self._decoded[part] = DecodedPart("file", "", (file,))

    # The structure.

    def _write(self, part: MimePart, text: str) -> None:
        write_text(part, text)
        del self._decoded[part]

    def _add_body(self, part: MimePart) -> None:
        root = self.root if self.root.media_type == "multipart/mixed" and self.root.children else None
        (root or self._wrap(self.root, "mixed")).insert(0, part)

    def _add_to_root(self, part: MimePart) -> None:
        root = self.root
        is_extensible = root.media_type == "multipart/mixed" and root.children and not root.has_unread_delimiters
        if not is_extensible or b"--" + root.boundary in part.body:
            root = self._wrap(root, "mixed", part.body)
        root.insert(len(root.children), part)

    def _add_alternative(self, body: MimePart, part: MimePart) -> None:
        """Add *part* as an alternative to *body*. HTML goes last, because clients prefer the last one."""
        is_html = part.media_type == "text/html"
        if not is_html and body.parent is not None and body.parent.media_type == "multipart/related":
            body = body.parent
        alternative = body.parent
        if alternative is None or alternative.media_type != "multipart/alternative":
            alternative = self._wrap(body, "alternative")
        alternative.insert(alternative.children.index(body) + is_html, part)

    def _wrap(self, part: MimePart, subtype: str, other_content: bytes = b"") -> MimePart:
        """Put *part* into a new multipart, whose boundary occurs neither in it nor in *other_content*."""
        multipart = MimePart(b"")
        self._replace(part, multipart)
        content = b"".join(part.iter_bytes())
        boundary = hashlib.sha256(content + other_content).hexdigest()[:24]
        multipart.set_field(b"Content-Type", f'multipart/{subtype};\r\n boundary="=_{boundary}"'.encode())
        if not content.isascii():
            multipart.set_field(b"Content-Transfer-Encoding", b"8bit")
        multipart.insert(0, part)
        return multipart

    def _replace(self, part: MimePart, replacement: MimePart) -> None:
        if part.parent is not None:
            part.parent.replace(part, replacement)
            return
        # The message keeps its own headers, and those that describe the body go with the body.
        fields = split_fields(part.header)
        message_fields = [field for field in fields if not _describes_body(field)]
        part.header = b"".join(field for field in fields if _describes_body(field))
        part.blank_line = part.blank_line or b"\r\n"
        replacement.header = b"".join(message_fields) + replacement.header
        self.root = replacement

    def _remove(self, part: MimePart) -> None:
        """Remove *part*, and any multipart that this leaves empty. An empty text replaces the last part."""
        self._decoded.pop(part, None)
        while part.parent is not None and part.parent.parent is not None and len(part.parent.children) == 1:
            part = part.parent
        if part.parent is not None and part.parent.media_type in _SIGNED_OR_ENCRYPTED_TYPES:
            _convert_to_mixed(part.parent)  # these need exactly two parts (RFC 1847)
        if part.parent is not None and len(part.parent.children) > 1:
            part.parent.remove(part)
        else:
            self._replace(part, make_text_part(""))

    def _finish(self) -> None:
        """Record a change, and forget what was read before it."""
        self.is_changed = True
        for name in ("text", "html", "attachments", "reply_text"):
            vars(self).pop(name, None)
        names = {get_field_name(field) for field in split_fields(self.root.header)}
        if b"mime-version" not in names and names & {b"content-type", b"content-transfer-encoding"}:
            self.root.set_field(b"MIME-Version", b"1.0")


def _find_changed_parts(texts: dict[MimePart, str], new_text: str) -> dict[MimePart, str]:
    """Return the parts to write, each with its piece of *new_text*, which replaces *texts* joined by line feeds."""
    parts = [part for part, text in texts.items() if text] or list(texts)[:1]
    if len(parts) < 2:
        return dict.fromkeys(parts, new_text)
    pieces = split_like([texts[part] for part in parts], new_text)
    return {part: piece for part, piece in zip(parts, pieces, strict=True) if piece != texts[part]}


def _is_blank(body: DecodedPart, budget: Budget) -> bool:
    if body.kind == "text":
        return not body.text.strip()
    may_be_blank = len(body.text) <= _MAX_BLANK_HTML_CHARS and "<img" not in body.text.lower()
    return may_be_blank and not text_of_html(body.text, budget).strip()


def _describes_body(field: bytes) -> bool:
    name = get_field_name(field)
    return name.startswith(b"content-") and name not in (b"content-language", b"content-class")


def _convert_to_mixed(multipart: MimePart) -> None:
    boundary = multipart.boundary.replace(b"\\", b"\\\\").replace(b'"', b'\\"')
    multipart.set_field(b"Content-Type", b'multipart/mixed;\r\n boundary="%b"' % boundary)
