"""Read the content of a message from its queue or, in trial mode, from the test server's directory."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from pathlib import Path

from mtaq.config import Settings
from mtaq.console.auth.viewer import viewer
from mtaq.console.mail.headers import find_queued_message, is_queued
from mtaq.console.mail.queries import MessageQueries
from mtaq.console.mail.selection import MessageSelection
from mtaq.console.problems import FieldError
from mtaq.console.schemas.mail import MessageRow
from mtaq.console.snapshot import ConsoleState
from mtaq.deliver.contents import ContentLoader, needs_store
from mtaq.deliver.intake import prepare_content
from mtaq.model.errors import BadMessage, ContentLost, StoreError
from mtaq.model.outbox import decode_outbox
from mtaq.model.times import utc_now
from mtaq.templating.render import add_sample_link, render_message_async

#: Viewing a message takes several times its size in memory.
MAX_VIEWED_BYTES = 50 << 20

#: The reply of ``mtaq sink --trial``.
_TRIAL_REPLY = re.compile(r"trial mail stored as (\d[^/\s]*)")


async def open_content(loader: ContentLoader, body: bytes) -> AsyncIterator[bytes]:
    """Return a stream of the content of the queue message *body*, as it would be delivered, but unsigned.

    Raises:
        FieldError: The message is invalid, or its stored content is lost or unavailable.
    """
    try:
        message = add_sample_link(decode_outbox(body))
        if needs_store(message):
            message = await loader.load(message, "")
        elif message.template is not None:
            message = await render_message_async(message, len(body), now=utc_now(), message_id="")
        head, stored_body = prepare_content(message)
    except BadMessage as error:
        raise FieldError("", f"Invalid message: {error}") from error
    except ContentLost as error:
        raise FieldError("", "The content is no longer in the message store.", 410) from error
    except StoreError as error:
        raise FieldError("", "The message store is unavailable. Try again later.", 503) from error

    async def stream() -> AsyncIterator[bytes]:
        yield head
        if stored_body is not None:
            async for block in stored_body.stream():  # an error aborts the response, so it never looks complete
                yield block

    return stream()


def find_trial_file(settings: Settings, row: MessageRow) -> Path | None:
    """Return the file in which the test server stored a message, or ``None`` if it is not trial mail."""
    directory = settings.console.smtp_sink_directory
    match = _TRIAL_REPLY.fullmatch(row.reply_text or "")
    return Path(directory, "new", match[1]) if directory and match and row.status == "delivered" else None


async def read_content(state: ConsoleState, queries: MessageQueries, loader: ContentLoader, id: str) -> bytes:
    """Return the content of a queued message, a dead letter or trial mail.

    Raises:
        FieldError: The viewer may not read content, or the content is unavailable or too large.
        BrokerError: The queues cannot be read.
    """
    if "operate" not in viewer.get().scopes:
        raise FieldError("", "Reading content requires the operate role or scope.", 403)
    rows = await queries.select(MessageSelection([id]), limit=1)
    if rows and (path := find_trial_file(state.settings, rows[0])):
        return await asyncio.to_thread(_read_trial_file, path)
    if not rows or not is_queued(rows[0]):
        raise FieldError("id", f"Message {id} is not queued, and mtaq does not keep delivered mail.", 404)
    _, mail = await find_queued_message(state, rows[0])
    content = bytearray()
    try:
        async for block in await open_content(loader, mail.raw.body):
            content += block
            _check_size(len(content))
    except StoreError as error:
        raise FieldError("", f"The message store cannot be read: {error}", 503) from error
    return bytes(content)


def _read_trial_file(path: Path) -> bytes:
    try:
        _check_size(path.stat().st_size)
        return path.read_bytes()
    except FileNotFoundError as error:
        raise FieldError("id", "The test server no longer has this message.", 404) from error
    except OSError as error:
        raise FieldError("", f"smtp-sink-directory cannot be read: {error.strerror}", 503) from error


def _check_size(size_bytes: int) -> None:
    if size_bytes > MAX_VIEWED_BYTES:
        raise FieldError("", f"The console cannot show messages larger than {MAX_VIEWED_BYTES >> 20} MB.", 413)
