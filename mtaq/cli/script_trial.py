"""``mtaq script --try``: print what a script does to each recipient's copy of a saved message."""

from __future__ import annotations

import argparse
import difflib
import hashlib
import itertools
import json
import sys
import warnings
from collections.abc import Iterator
from pathlib import Path

from mtaq.cli.terminal import print_error
from mtaq.client.message import Message
from mtaq.client.script.loading import format_traceback, load_handler
from mtaq.client.script.message import REMOVAL_NOTICE
from mtaq.client.testing import HandledMessage, PublishedMessage, iter_handled_messages, make_messages
from mtaq.model.codec import CONTENT_PROPERTIES
from mtaq.model.masking import mask_properties
from mtaq.model.script_decision import RESERVED_PROPERTIES, without_decision
from mtaq.protocols.mime.body import Body
from mtaq.protocols.mime.edit import edit_headers
from mtaq.protocols.mime.headers import iter_fields
from mtaq.protocols.mime.words import decode_header_bytes, decode_words
from mtaq.receive.offline import clean_saved_message
from mtaq.runtime import exits

#: Shown in other sections, or changed by every edit.
_HIDDEN_PROPERTIES = {
    *CONTENT_PROPERTIES,
    *RESERVED_PROPERTIES,
    "envelope",
    "recipient",
    "headers",
    "size",
    "extracted",
}
_MAX_LINE_CHARS = 2000


def try_script(args: argparse.Namespace) -> int:
    """Run the script on the message that ``--try`` names, and return the exit status."""
    saved = sys.stdin.buffer.read() if args.mail == "-" else Path(args.mail).read_bytes()
    envelope = {} if args.sender is None else {"envelope": args.sender.strip("<>")}
    try:
        if next(iter_fields(clean_saved_message(saved)), None) is None:
            raise ValueError("not an email message: the file has no headers; save it in the .eml format")
        messages = make_messages(saved, recipients=args.recipients, **envelope)
    except ValueError as error:
        problem = str(error).replace("the 'recipient' argument", "--to ADDRESS")
        return print_error("script", _escape(f"{args.mail}: {problem}"), exits.DATA)
    status, first_recipients = exits.OK, dict[tuple[str, ...], str]()
    results = iter_handled_messages(
        lambda: load_handler(args.file), messages, queue=args.queue or "inbox", deliver=args.deliver
    )
    for handled, warning_texts in _collect_warnings(results):
        recipient, details = handled.original.recipient, tuple(_describe_details(handled))
        print(_escape(f"{recipient}: {_describe_outcome(handled)}"))
        for text in warning_texts:
            print(f"  warning: {_escape(text)}")
        if len(details) > 2 and first_recipients.setdefault(details, recipient) != recipient:
            details = (f"the same as for {first_recipients[details]}",)
        for line in details:
            print(f"  {_escape(line)}")
        if handled.error is not None:
            status = exits.FAILURE
    return status


def _collect_warnings(results: Iterator[HandledMessage]) -> Iterator[tuple[HandledMessage, list[str]]]:
    """Yield each result with the distinct warnings of its call."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning, append=True)
        for handled in results:
            yield handled, list(dict.fromkeys(str(each.message) for each in caught))
            caught.clear()


def _describe_outcome(handled: HandledMessage) -> str:
    return f"{handled.outcome}: {handled.reason}" if handled.reason else handled.outcome


def _describe_details(handled: HandledMessage) -> Iterator[str]:
    if handled.error is not None:
        if handled.outcome == "retry":
            yield from format_traceback(handled.error).split("\n")
        return
    if handled.outcome == "dead-letter":
        return
    if handled.outcome == "acknowledge":
        yield f"returning {REMOVAL_NOTICE}"
    original = handled.original
    yield from (f"note: {note}" for note in handled.message.notes)
    if len(handled.held) > 1:
        for copy in handled.held:
            yield f"held copy for {copy.recipient}"
            yield from (f"  {line}" for line in _diff(original, copy))
    elif handled.outcome in ("deliver", "hold"):
        yield from list(_diff(original, handled.message)) or ["no changes"]
    for published in handled.published:
        if published.delay:
            yield f"delayed by {published.delay}: the copy for {published.recipient}"
        if published is not handled.message:
            yield from _describe_other_copy(handled, published)


def _describe_other_copy(handled: HandledMessage, published: PublishedMessage) -> Iterator[str]:
    is_copy = published.get("message-id") == handled.original.get("message-id")
    yield f"{'copy' if is_copy else 'new mail'} for {published.recipient} in queue {published.queue}"
    is_compared = is_copy and handled.outcome in ("deliver", "hold")
    yield from (
        f"  {line}"
        for line in _diff(handled.message if is_compared else handled.original if is_copy else None, published)
    )


def _diff(before: Message | None, after: Message) -> Iterator[str]:
    """Yield the changed lines of each section, with a line of context."""
    old_sections = {} if before is None else _list_sections(before)
    for name, lines in _list_sections(after).items():
        context = 1 if name in ("text", "html") else 0
        changes = list(itertools.islice(difflib.unified_diff(old_sections.get(name, []), lines, n=context), 3, None))
        if changes:
            yield f"{name}:"
            yield from ("  ..." if line.startswith("@@") else f"  {line[0]} {line[1:]}" for line in changes)


def _list_sections(message: Message) -> dict[str, list[str]]:
    """Return a message as decoded lines of text, by section."""
    content = b""
    if isinstance(message.get("mime") or message.get("mime-base64"), str):  # not a template
        content = edit_headers(message.content, message.get("headers") or {}, smtputf8=bool(message.get("smtputf8")))
    body = Body(content)
    properties = mask_properties(without_decision(message))
    hidden_properties = _HIDDEN_PROPERTIES if content else _HIDDEN_PROPERTIES.difference(CONTENT_PROPERTIES)
    return {
        "envelope": [f"sender: <{message.envelope}>", f"recipient: <{message.recipient}>"],
        "headers": [
            f"{field.name.decode(errors='replace')}: {decode_words(decode_header_bytes(field.value))}"
            for field in iter_fields(content)
        ],
        "text": _split_lines(body.text),
        "html": _split_lines(body.html.replace("><", ">\n<")),
        "attachments": [
            f"{file.filename or '(no name)'} ({file.content_type}, {len(file.content):,} bytes, "
            f"SHA-256 {hashlib.sha256(file.content).hexdigest()[:8]})"
            for file in body.attachments
        ],
        "properties": [
            f"{name}: {json.dumps(value, ensure_ascii=False)}"
            for name, value in properties.items()
            if name not in hidden_properties
        ],
    }


def _split_lines(text: str) -> list[str]:
    lines = text.replace("\r\n", "\n").removesuffix("\n").split("\n") if text else []
    return [
        line[start : start + _MAX_LINE_CHARS] for line in lines for start in range(0, len(line) or 1, _MAX_LINE_CHARS)
    ]


def _escape(text: str) -> str:
    """Escape control and formatting characters, which could rewrite the terminal or hide a change."""
    return "".join(char if char.isprintable() or char == "\t" else ascii(char)[1:-1] for char in text)
