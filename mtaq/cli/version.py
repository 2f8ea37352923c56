"""``mtaq version``: print version details for bug reports."""

from __future__ import annotations

import argparse
import platform
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec

from mtaq.cli.parser import Subparsers, add_plain_command
from mtaq.runtime import exits
from mtaq.version import __version__


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``version`` command."""
    add_plain_command(subparsers, "version", _print_version)


def _print_version(_args: argparse.Namespace) -> int:
    python_version = f"{platform.python_implementation()} {platform.python_version()}"
    print(f"mtaq {__version__} ({python_version}, {_describe_event_loop()}{', compiled' if is_compiled() else ''})")
    return exits.OK


def is_compiled() -> bool:
    """Return whether this is the mypyc-compiled build (see docs/develop/compiled.md)."""
    return find_spec("mtaq.hot_path__mypyc") is not None


def _describe_event_loop() -> str:
    try:
        return f"uvloop {version('uvloop')}"
    except PackageNotFoundError:
        return "asyncio"
