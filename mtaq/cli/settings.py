"""Load the settings for a command from ``--config PATH`` and ``--key=value`` overrides.

If the configuration is invalid, all errors are printed to standard error and the exit status is 78.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence

from mtaq.config import DEFAULT_PATH, PATH_VARIABLE, ConfigErrors, Settings, load
from mtaq.runtime import exits

OVERRIDES_EPILOG = "Any configuration key can be passed as an option: --key=value, or just --key for true."


def add_settings_arguments(parser: argparse.ArgumentParser) -> None:
    """Accept ``--config`` and ``--key=value``. ``main`` collects the latter in ``args.overrides``."""
    parser.add_argument(
        "--config",
        metavar="PATH",
        default=os.environ.get(PATH_VARIABLE) or None,
        help=f"configuration file; default: ${PATH_VARIABLE}, or {DEFAULT_PATH} if it exists",
    )
    parser.set_defaults(takes_overrides=True, overrides=())
    parser.epilog = OVERRIDES_EPILOG


def load_settings(args: argparse.Namespace) -> Settings:
    """Load the settings from the configuration file, the environment and the command line.

    Raises:
        ConfigErrors: The configuration is invalid.
    """
    return load(path=args.config, environ=os.environ, overrides=args.overrides)


def load_or_exit(args: argparse.Namespace, *, print_warnings: bool = True) -> Settings:
    """Load the settings and print any warnings. On errors, print them and exit with status 78."""
    try:
        settings = load_settings(args)
    except ConfigErrors as errors:
        _print_warnings(errors.warnings)
        print(errors, file=sys.stderr)
        sys.exit(exits.CONFIG)
    if print_warnings:
        _print_warnings(settings.warnings)
    return settings


def _print_warnings(warnings: Sequence[str]) -> None:
    for warning in warnings:
        print(f"warning: {warning}", file=sys.stderr)
