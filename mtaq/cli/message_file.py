"""Read a JSON message from a file, in any Unicode encoding that an editor may have used."""

from __future__ import annotations

import sys
from pathlib import Path

import orjson

from mtaq.cli.terminal import print_error
from mtaq.model.text_file import encoding_of
from mtaq.runtime import exits

_MAX_BYTES = 256 * 1024 * 1024


def read_message(file: str, command: str) -> bytes:
    """Return the content of *file* (``-`` for standard input) as UTF-8, or exit if it cannot be read."""
    try:
        if file == "-":
            body = sys.stdin.buffer.read(_MAX_BYTES + 1)
        else:
            with Path(file).open("rb") as stream:
                body = stream.read(_MAX_BYTES + 1)
    except OSError as error:
        sys.exit(print_error(command, exits.format_os_error(error), exits.NO_INPUT))
    if len(body) > _MAX_BYTES:
        sys.exit(print_error(command, f"{file}: larger than {_MAX_BYTES} bytes", exits.DATA))
    if (encoding := encoding_of(body)) is None:
        return body
    try:
        return body.decode(encoding).encode()  # JSON is UTF-8 without a byte order mark (RFC 8259 §8.1)
    except UnicodeError as error:
        sys.exit(print_error(command, f"{file}: {error}; save the file as UTF-8", exits.DATA))


def read_messages(file: str, command: str) -> list[tuple[str, bytes]]:
    """Return a label and the JSON for each message in a file. For JSON Lines, the label is ``FILE:LINE``."""
    body = read_message(file, command)
    first_line, _, remaining_lines = body.strip().partition(b"\n")
    try:
        is_json_lines = bool(remaining_lines) and isinstance(orjson.loads(first_line), dict)
    except orjson.JSONDecodeError:
        is_json_lines = False
    if not is_json_lines:
        return [(file, body)]
    return [(f"{file}:{line_number}", line) for line_number, line in enumerate(body.split(b"\n"), 1) if line.strip()]
