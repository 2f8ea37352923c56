"""Runs mtaq commands in the test process, because starting an interpreter costs more than most commands do.

Tests of pipes, terminals and signals need a real subprocess instead.
"""

from __future__ import annotations

import io
import os
import sys
import tempfile
from collections.abc import Mapping
from subprocess import CompletedProcess
from unittest import mock

from mtaq.cli.main import main


def run_cli(*arguments: str, given: bytes = b"", environment: Mapping[str, str] | None = None) -> CompletedProcess[str]:
    """Run ``mtaq`` with *given* on standard input. Inherited ``MTAQ_`` variables are hidden from it."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith("MTAQ_")}
    with tempfile.TemporaryFile() as file:  # some commands check the file type of stdin
        file.write(given)
        file.seek(0)
        output, errors = (io.TextIOWrapper(io.BytesIO(), "utf-8", newline="", write_through=True) for _ in range(2))
        with (
            mock.patch.dict(os.environ, variables | dict(environment or {}), clear=True),
            mock.patch.multiple(sys, stdin=io.TextIOWrapper(file, "utf-8"), stdout=output, stderr=errors),
        ):
            status = main(arguments)
    texts = [stream.buffer.getvalue().decode() for stream in (output, errors)]
    return CompletedProcess(["mtaq", *arguments], status, *texts)
