"""``mtaq render``: build a message as delivery would, without sending it.

The exit status is 65 if rendering fails, 66 if the file cannot be read, and 69 if the message store is unavailable.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from mtaq.cli.message_file import read_message
from mtaq.cli.parser import Subparsers, add_plain_command
from mtaq.cli.settings import add_settings_arguments, load_or_exit
from mtaq.cli.terminal import print_error
from mtaq.config import Settings
from mtaq.deliver.contents import ContentLoader, needs_store
from mtaq.model.errors import BadMessage, ContentLost, StoreError
from mtaq.model.message import OutboxMessage
from mtaq.model.outbox import decode_outbox
from mtaq.model.times import utc_now
from mtaq.protocols.mime.edit import edit_headers
from mtaq.protocols.smtp.data import normalize_line_endings
from mtaq.runtime import exits
from mtaq.runtime.loop import run_in_loop
from mtaq.storage.content.store import open_message_store
from mtaq.telemetry.events import EventLog, open_sink
from mtaq.templating.render import add_sample_link, render_message


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``render`` command."""
    parser = add_plain_command(subparsers, "render", _render)
    parser.add_argument("file", metavar="FILE", help="a JSON file with an outbox message, or - for standard input")
    parser.add_argument("-o", "--output", metavar="FILE.eml", help="write to this file instead of standard output")
    add_settings_arguments(parser)


def _render(args: argparse.Namespace) -> int:
    body = read_message(args.file, "render")
    try:
        message = add_sample_link(decode_outbox(body))
        if needs_store(message):
            content = run_in_loop(_load_full_content(message, load_or_exit(args)))
        else:
            content = message.content if message.template is None else render_message(message, now=utc_now()).content
        if message.header_edits:
            content = edit_headers(normalize_line_endings(content), message.header_edits, smtputf8=message.smtputf8)
        if args.output is None:
            sys.stdout.buffer.write(content)
        else:
            Path(args.output).write_bytes(content)
    except OSError as error:
        return print_error("render", exits.format_os_error(error), exits.NO_INPUT)
    except (BadMessage, ContentLost) as error:
        return print_error("render", f"{args.file}: {error}", exits.DATA)
    except StoreError:
        return print_error("render", "the message store is unavailable; run: mtaq store check", exits.UNAVAILABLE)
    return exits.OK


async def _load_full_content(message: OutboxMessage, settings: Settings) -> bytes:
    """Return the full content of a message that refers to the message store."""
    store = open_message_store(settings.storage)
    events = EventLog(open_sink(["stderr"]), node=settings.process.server_id, clock=utc_now, level="error")
    try:
        loaded_message = await ContentLoader(store, settings.storage, events=events, clock=utc_now).load(message, "")
        content, stored_body = loaded_message.content, loaded_message.stored
        return content if stored_body is None else await stored_body.read(content)
    finally:
        if store is not None:
            await store.close()
