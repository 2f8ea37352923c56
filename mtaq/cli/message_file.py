"""Read a JSON message from a file, in any Unicode encoding that an editor may have used."""

from __future__ import annotations

import sys
from pathlib import Path

from mtaq.cli import exits
from mtaq.model.table import encoding_of

_MOST_BYTES = 256 * 1024 * 1024


def read_message(file: str, verb: str) -> bytes:
    """Return the content of *file* (``-`` for standard input) as UTF-8, or exit if it cannot be read."""
    try:
        if file == "-":
            body = sys.stdin.buffer.read(_MOST_BYTES + 1)
        else:
            with Path(file).open("rb") as opened:
                body = opened.read(_MOST_BYTES + 1)
    except OSError as error:
        print(f"mtaq {verb}: {exits.explain(error)}", file=sys.stderr)
        sys.exit(exits.NO_INPUT)
    if len(body) > _MOST_BYTES:
        print(f"mtaq {verb}: {file}: larger than {_MOST_BYTES} bytes", file=sys.stderr)
        sys.exit(exits.DATA)
    if (encoding := encoding_of(body)) is None:
        return body
    try:
        return body.decode(encoding).encode()  # JSON is UTF-8 without a byte order mark (RFC 8259 §8.1)
    except UnicodeError as error:
        print(f"mtaq {verb}: {file}: {error}; save the file as UTF-8", file=sys.stderr)
        sys.exit(exits.DATA)
