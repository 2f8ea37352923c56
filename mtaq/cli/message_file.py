"""Read a JSON message from a file, in any Unicode encoding that an editor may have used."""

from __future__ import annotations

import sys
from pathlib import Path

from mtaq.model.table import encoding_of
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
        print(f"mtaq {command}: {exits.format_os_error(error)}", file=sys.stderr)
        sys.exit(exits.NO_INPUT)
    if len(body) > _MAX_BYTES:
        print(f"mtaq {command}: {file}: larger than {_MAX_BYTES} bytes", file=sys.stderr)
        sys.exit(exits.DATA)
    if (encoding := encoding_of(body)) is None:
        return body
    try:
        return body.decode(encoding).encode()  # JSON is UTF-8 without a byte order mark (RFC 8259 §8.1)
    except UnicodeError as error:
        print(f"mtaq {command}: {file}: {error}; save the file as UTF-8", file=sys.stderr)
        sys.exit(exits.DATA)
