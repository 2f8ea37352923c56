"""``message.attachments``: the files in a message, and their removal."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Self

from mtaq.protocols.mime.body import Attachment


class MessageAttachment(Attachment):
    """A decoded file in ``Message.attachments``. Its attributes are read-only.

    It also unpacks as ``filename, content_type, content``.
    """

    _remove: Callable[[str | None], None]

    @classmethod
    def bind(cls, file: Attachment, remove: Callable[[str | None], None]) -> Self:
        """Return *file* with a ``remove`` method that calls *remove*."""
        attachment = cls(*file)
        vars(attachment).update(vars(file), _remove=remove)
        return attachment

    def remove(self, note: str | None = None) -> None:
        """Remove the file from the message, even from a signed one. A text part with *note* takes its place."""
        if note is not None and not isinstance(note, str):
            raise TypeError(f"the note must be a string, not {type(note).__name__}")
        self._remove(note)

    def __setattr__(self, name: str, value: object) -> None:
        raise AttributeError(f"cannot assign attachment.{name}; call attachment.remove() and message.attach(…)")

    def __reduce__(self) -> tuple[Any, ...]:  # a copy for another process leaves the message behind
        return Attachment, tuple(self), {"content_id": self.content_id, "disposition": self.disposition}


class AttachmentList(list[MessageAttachment]):
    """A snapshot of a message's attachments, which reports attempts to change the message through it."""

    on_change: Callable[[], None] | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (list(self),)


def _report_calls(name: str) -> None:
    def method(self: AttachmentList, *args: Any) -> Any:
        if self.on_change is not None:
            self.on_change()
        return getattr(list, name)(self, *args)

    setattr(AttachmentList, name, method)


for _name in ("append", "clear", "extend", "insert", "pop", "remove", "__delitem__", "__iadd__", "__setitem__"):
    _report_calls(_name)
