"""The attributes and methods with which a script reads and edits a message.

An edit that would have no effect is reported: it raises under ``mtaq script``, and otherwise warns, because existing
scripts may keep their own data in the same places.
"""

from __future__ import annotations

import re
import sys
import warnings
from abc import abstractmethod
from email.message import EmailMessage
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

from mtaq.client.content import MessageContent
from mtaq.client.headers import HeaderView
from mtaq.model.address import address_parts
from mtaq.model.coercion import coerce_address
from mtaq.protocols.mime.media_types import guess_media_type
from mtaq.protocols.mime.policy import parse_email
from mtaq.protocols.smtp.grammar import parse_mailbox

if TYPE_CHECKING:
    from mtaq.client.attachments import MessageAttachment
    from mtaq.client.banners import BannerGuard
    from mtaq.client.inline_images import InlineImages
    from mtaq.protocols.mime.body import Attachment
    from mtaq.protocols.mime.editor import BodyEditor

APPEND_SKIPPED_NOTE = "append() skipped this message, because it is signed or encrypted"
INVITATION_NOTE = "append() skipped this message, because it is only a calendar invitation"
IMAGE_SKIPPED_NOTE = "attach() skipped an inline image, because the message has no HTML that shows it"
SIGNATURE_NOTE = "The script changed a signed or encrypted message, so its signature may no longer be valid"
TNEF_NOTE = "append() did not change the body in winmail.dat, which Outlook shows"
HTML_UNCHANGED_NOTE = "The script replaced the plain text but not the HTML, which most mail clients show"

#: Names that look as if they changed the mail, and what to use instead.
_ALTERNATIVES = {
    "subject": "message.subject",
    "text": "message.text",
    "html": "message.html",
    "recipients": "message.recipient or message.bcc(…)",
    "attachments": "attachment.remove() or message.attach(…)",
}
_ATTRIBUTE_ALTERNATIVES = _ALTERNATIVES | {
    "to": 'message.recipient or message.headers["To"]',
    "sender": 'message.envelope or message.headers["From"]',
    "body": "message.text or message.html",
    "headers": "message.headers[NAME] = …",
}
#: Only this many results of ``email`` are checked for changes, because each keeps a copy of the content.
_MAX_WATCHED_EMAILS = 8

_is_content_type = re.compile(r"[\w.+-]{1,80}/[\w.+-]{1,80}(?: *;[ -~]{1,500})?", re.ASCII).fullmatch
_is_content_id = re.compile(r"[!-;=?-~]{1,250}").fullmatch
_is_one_mailbox = re.compile(r'(?:".*"|[^\s,;<>@]+)@[^@]+').fullmatch

if TYPE_CHECKING:
    overridable_property = property
else:

    class overridable_property:
        """A read-only property that gives way to an attribute of the same name, which an older script may set."""

        def __init__(self, getter):
            self._getter, self.__doc__ = getter, getter.__doc__

        def __get__(self, instance, owner=None):
            return self if instance is None else self._getter(instance)


class EditableMessage(MessageContent):
    """The part of ``Message`` that reads and changes the mail.

    ``subject``, ``headers``, ``text``, ``html``, ``attachments``, ``reply_text`` and the editing methods raise the same
    exceptions as ``content``, but the first two don't need the store. Assigning an unchanged value does nothing.

    Attributes:
        is_strict: Whether an edit without effect, such as assigning an unknown attribute, raises an exception instead
            of a warning. It is true under ``mtaq script``; assign it in your own loop.
    """

    is_strict = False

    _checks_attributes = False  # set at the end of ``__init__``
    _is_text_assigned = _is_html_assigned = False
    _banner_guard: BannerGuard | None = None
    _inline_images: InlineImages | None = None
    _emails: tuple[tuple[EmailMessage, list[object]], ...] = ()  # each result of ``email``, and its original state

    @abstractmethod
    def add_note(self, text: str) -> None:
        """Add a line to the message's trace."""

    # The envelope.

    @property
    def envelope(self) -> str:
        """The envelope sender, which receives bounces; empty for the null sender.

        Assigning it leaves the ``From`` header unchanged.

        Raises:
            ValueError: The assigned address is invalid.
        """
        self._record_read("envelope")
        return str(self._json.get("envelope") or "")

    @envelope.setter
    def envelope(self, address: str) -> None:
        self._set_address("envelope", address)

    @property
    def recipient(self) -> str:
        """The envelope recipient. Assigning it redirects this copy, and leaves the ``To`` header unchanged.

        Raises:
            ValueError: The assigned value is not one valid address.
        """
        self._record_read("recipient")
        return str(self._json.get("recipient") or "")

    @recipient.setter
    def recipient(self, address: str) -> None:
        self._set_address("recipient", address)

    def _set_address(self, name: str, text: str) -> None:
        self._record_edit(name)
        if _check_text(name, text) == self._json.get(name):
            return
        address = coerce_address(text) if text.strip().isprintable() else text
        if address or name == "recipient":
            try:
                parse_mailbox(address, strict=not _is_one_mailbox(address), smtputf8=True)
            except ValueError as error:
                raise ValueError(f"message.{name}: {text!r} is not one valid address: {error}") from error
        self._json[name] = address
        self._update_extracted({name: address_parts(address)})

    # The headers.

    @overridable_property
    def headers(self) -> HeaderView:
        """The decoded headers, by case-insensitive name. To change them, see ``HeaderView``."""
        return HeaderView(self)

    @property
    def subject(self) -> str:
        """The decoded subject; empty if there is none. Assigning ``None`` removes the header."""
        return HeaderView(self).get("Subject", "")

    @subject.setter
    def subject(self, text: str | None) -> None:
        if text is None:
            del HeaderView(self)["Subject"]
        elif _check_text("subject", text) != next(iter(HeaderView(self)._peek("Subject")), ""):
            HeaderView(self)["Subject"] = text
        self._record_edit()

    # The body.

    def _open_body(self, request: str, view: Literal["attachments", "text", "html", "bodies"]) -> BodyEditor:
        """Return the editor for a *request* of the script that needs all of *view*."""
        editor = self._get_editor()
        self._record_limit(request, editor.find_exceeded_limit(view))
        return editor

    def _get_banner_guard(self) -> BannerGuard:
        from mtaq.client.banners import BannerGuard  # slow to import

        self._banner_guard = self._banner_guard or BannerGuard()
        return self._banner_guard

    def _get_inline_images(self) -> InlineImages:
        from mtaq.client.inline_images import InlineImages  # slow to import

        self._inline_images = self._inline_images or InlineImages()
        return self._inline_images

    @property
    def content(self) -> bytes:
        """The raw headers and body. Assign to replace the content.

        Fetching from the message store blocks the event loop; use ``stream`` for large content. Everything else that
        reads or edits the body, such as ``text`` and ``append``, raises the same exceptions.

        Raises:
            BadMessage: The content is missing or cannot be decoded.
            StoreError: The content cannot be read from the message store.
        """
        return b"".join(self.blocks())

    @content.setter
    def content(self, content: bytes) -> None:
        if not isinstance(content, bytes | bytearray):
            raise TypeError(f"message.content must be bytes, not {type(content).__name__}")
        self._editor, self._emails = None, ()
        self._replace_content(content)
        if self.is_strict:  # other scripts may expect the original values
            self._refresh_extracted(bytes(content), has_new_body=True)
        self._record_edit()

    def email(self) -> EmailMessage:
        """Parse a copy of the content. To apply changes, assign ``message.content = parsed.as_bytes()``.

        Raises:
            BadMessage: The content is missing or cannot be decoded.
        """
        mail = parse_email(self.content)
        self._emails = (*self._emails[-_MAX_WATCHED_EMAILS + 1 :], (mail, _list_state(mail)))
        return mail

    @property
    def text(self) -> str:
        """The plain text, converted from the HTML if necessary; empty if there is none.

        Assigning it leaves the HTML unchanged.
        """
        return self._open_body("text", "text").text

    @text.setter
    def text(self, text: str) -> None:
        editor = self._open_body("text", "bodies")
        is_protected = editor.is_protected
        if self._get_banner_guard().set_text(editor, _check_text("text", text)):
            self._is_text_assigned = True
            self._note_signature(is_protected)
        self._record_edit()

    @property
    def html(self) -> str:
        """The HTML, which is not sanitized; empty if there is none.

        Assigning it leaves the plain text unchanged, and an empty string removes the HTML. If you add a banner or
        footer to the empty HTML of plain mail, the new HTML also shows the text.
        """
        markup = self._open_body("html", "html").html
        if not markup:
            self._get_banner_guard().record_empty_read(sys._getframe(1))
        return markup

    @html.setter
    def html(self, markup: str) -> None:
        editor = self._open_body("html", "bodies")
        is_protected, self._is_html_assigned = editor.is_protected, True
        if self._get_banner_guard().set_html(editor, _check_text("html", markup), sys._getframe(2)):  # past __setattr__
            self._get_inline_images().update(editor)
            self._note_signature(is_protected)
        self._record_edit()

    @property
    def reply_text(self) -> str:
        """The plain text without the quoted or forwarded original; the whole text if nothing else would remain."""
        return self._open_body("reply_text", "text").reply_text

    def append(self, text: str, html: str | None = None) -> bool:
        """Add a paragraph to the end of the plain text and of the HTML, whichever the message has.

        Args:
            text: The plain text, such as a footer.
            html: The markup to add to the HTML; by default, the escaped *text*.

        Returns:
            Whether anything was added. A message that is signed, encrypted or only a calendar invitation stays
            unchanged, and its trace says so.
        """
        if not isinstance(text, str) or not isinstance(html, str | None):
            raise TypeError("append() takes strings")
        editor, is_added = self._get_editor(), False
        if editor.is_protected:
            self.add_note(APPEND_SKIPPED_NOTE)
        elif editor.is_bare_invitation:
            self.add_note(INVITATION_NOTE)
        else:
            self._record_limit("append()", editor.find_append_limit())
            is_added = editor.append(text, html)
            if is_added and self._banner_guard is not None:
                self._banner_guard.record_footer()
            if editor.has_tnef_body:
                self.add_note(TNEF_NOTE)
        if html:
            self._get_inline_images().update(editor, html)
        self._record_edit()
        return is_added

    # The attachments.

    @property
    def attachments(self) -> list[MessageAttachment]:
        """The attached and inline files, each a ``MessageAttachment``.

        Changing this list does not change the message; use ``MessageAttachment.remove`` and ``attach``.
        """
        from mtaq.client.attachments import AttachmentList, MessageAttachment  # slow to import

        editor = self._open_body("attachments", "attachments")
        files = AttachmentList(
            MessageAttachment.bind(file, partial(self._remove_attachment, editor, file)) for file in editor.attachments
        )
        problem = f"changing the list message.attachments has no effect on the mail; use {_ALTERNATIVES['attachments']}"
        files.on_change = partial(self._report_no_effect, TypeError, problem, stacklevel=3)
        return files

    def _remove_attachment(self, source: BodyEditor, file: Attachment, note: str | None) -> None:
        editor = self._get_editor()
        if editor is not source:  # the script has replaced the content since it listed the file
            file = next((each for each in editor.attachments if each == file), file)
        self._record_limit("attachments", editor.find_removal_limit(file))
        is_signed = editor.is_signed(file)
        editor.remove(file, note)
        self._note_signature(is_signed)
        self._record_edit()

    def attach(
        self, filename: str, content: bytes | str, content_type: str | None = None, *, content_id: str | None = None
    ) -> None:
        """Add a file to the message.

        Args:
            filename: The name that the recipient sees.
            content: The content of the file. A string is encoded as UTF-8.
            content_type: The media type; by default, it is guessed from *filename*.
            content_id: Makes it an inline file, which the HTML can refer to as ``cid:CONTENT_ID``. An image that no
                HTML refers to is left out if ``append`` skips the message, or the footer that would show it.

        Raises:
            ValueError: *content_type* or *content_id* is invalid.
        """
        if not isinstance(filename, str) or not isinstance(content, str | bytes | bytearray | memoryview):
            raise TypeError("attach() takes a file name, and then the content as bytes or a string")
        content_type = guess_media_type(filename) if content_type is None else content_type
        if not _is_content_type(content_type):
            raise ValueError(f"attach(): {content_type!r} is not a media type, such as application/pdf")
        if content_id is not None and not _is_content_id(content_id := content_id.strip("<>")):
            raise ValueError(f"attach(): {content_id!r} is not a Content-ID, such as logo@example.com")
        if isinstance(content, str):
            content = content.encode("utf-8", "replace")
            if content_type.lower().startswith("text/") and "charset" not in content_type.lower():
                content_type += "; charset=utf-8"
        if content_id and content_type.lower().startswith("image/"):
            self._get_inline_images().attach(self._get_editor(), filename, content_type, bytes(content), content_id)
        else:
            self._get_editor().attach(filename, content_type, bytes(content), content_id or "")
        self._record_edit()

    def _note_signature(self, is_protected: bool) -> None:
        if is_protected:
            self.add_note(SIGNATURE_NOTE)

    # Edits without effect.

    def __setitem__(self, name: str, value: Any) -> None:
        if name in _ALTERNATIVES and name not in self._json:  # it may be meant as a custom property, so never raise
            advice = f"to change the mail, use {_ALTERNATIVES[name]}"
            warnings.warn(f'message["{name}"] is only a custom property; {advice}', stacklevel=2)
        super().__setitem__(name, value)

    if not TYPE_CHECKING:  # or type checkers would accept any attribute

        def __setattr__(self, name, value):
            if name[0] != "_" and self._checks_attributes and name not in self.__dict__:
                self._check_attribute(name)
            object.__setattr__(self, name, value)

    def _check_attribute(self, name: str) -> None:
        class_value = getattr(type(self), name, None)
        if callable(class_value):
            advice = f"call message.{name}(…)"
        elif hasattr(type(self), name) and not isinstance(class_value, overridable_property):
            return
        elif name in _ATTRIBUTE_ALTERNATIVES:
            advice = f"use {_ATTRIBUTE_ALTERNATIVES[name]}"
        else:
            advice = f'to set a JSON property, use message["{name.replace("_", "-")}"]'
        problem = f"assigning message.{name} has no effect on the mail; {advice}"
        self._report_no_effect(AttributeError, problem, stacklevel=4)

    def _report_no_effect(self, error_type: type[Exception], problem: str, *, stacklevel: int) -> None:
        if self.is_strict:
            raise error_type(problem)
        warnings.warn(problem, stacklevel=stacklevel)

    def _review_edits(self) -> None:
        """Report the changes that delivery would ignore. Called before the message is published to the outbox."""
        if self._is_text_assigned and not self._is_html_assigned and self._get_editor().html:
            self.add_note(HTML_UNCHANGED_NOTE)
        if self._inline_images is not None and self._inline_images.withheld:
            self.add_note(IMAGE_SKIPPED_NOTE)
        if self._true_extracted and (names := self._find_extracted_changes()):
            advice = "use message.subject, message.headers or another attribute"
            problem = f'changing message["extracted"]["{names[0]}"] has no effect on the mail; {advice}'
            self._report_no_effect(TypeError, problem, stacklevel=5)
        if self._emails and any(_list_state(mail) != state for mail, state in self._emails):
            advice = (
                "assign message.content = mail.as_bytes(), or change a copy.deepcopy() if it is for another purpose"
            )
            problem = f"changing the result of message.email() has no effect on the mail; {advice}"
            self._report_no_effect(TypeError, problem, stacklevel=5)


def _check_text(name: str, value: str) -> str:
    if not isinstance(value, str):
        raise TypeError(f"message.{name} must be a string, not {type(value).__name__}")
    return value


def _list_state(mail: EmailMessage) -> list[object]:
    """Return the raw headers and bodies of *mail*, without copying them."""
    return [
        (list(part.raw_items()), None if part.is_multipart() else vars(part).get("_payload")) for part in mail.walk()
    ]
