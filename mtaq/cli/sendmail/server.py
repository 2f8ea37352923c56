"""Determine the server that ``mtaq send`` submits to: the one given, or the local relay.

Only the listening address is read from the configuration. Callers such as cron may not be allowed to read the relay's
keys and passwords, and problems with those files must not stop their mail.
"""

from __future__ import annotations

import argparse
import os
import sys
from typing import NamedTuple

from mtaq.config import DEFAULT_PATH, ConfigErrors, load_keys
from mtaq.config.values import integer
from mtaq.runtime import exits

_WILDCARD_IPS = ("0.0.0.0", "::")  # noqa: S104 - compared with, not bound


class Server(NamedTuple):
    """The address of an SMTP server.

    Attributes:
        host: A hostname or IP address.
        port: A port without implicit TLS.
        hint: Why the address may be wrong; shown if the connection fails.
    """

    host: str
    port: int
    hint: str = ""


def resolve_server(args: argparse.Namespace) -> Server:
    """Return the server from the command line or configuration. Exit with 78 if the configuration is invalid.

    Raises:
        ValueError: No server can be determined.
    """
    if args.server is not None:
        return _parse_server(args.server)
    path, hint = args.config, ""
    if path is None and _is_unreadable(DEFAULT_PATH):
        path = os.devnull
        hint = f"{DEFAULT_PATH} cannot be read by this user, so the relay may be listening elsewhere; use --server"
    try:
        settings = load_keys(("smtp-ip", "smtp-port"), path=path, environ=os.environ, overrides=args.overrides)
    except ConfigErrors as errors:
        print(errors, file=sys.stderr)
        sys.exit(exits.CONFIG)
    if not settings.listen.smtp_port:
        raise ValueError("smtp-port is not configured; use --server")
    port = settings.listen.smtp_port[0]
    ips = settings.receive(port).smtp_ip
    return Server(ips[0] if ips and ips[0] not in _WILDCARD_IPS else "127.0.0.1", port, hint)


def _parse_server(text: str) -> Server:
    host, colon, port = text.rpartition(":")
    if not colon or text.endswith("]") or (":" in host and not host.startswith("[")):
        host, port = text, "25"
    if not host:
        raise ValueError(f"--server {text!r}: expected HOST[:PORT]")
    return Server(host.removeprefix("[").removesuffix("]"), integer(1, 65_535)(port))


def _is_unreadable(path: str) -> bool:
    """Return whether the permissions of *path* or its directory prevent reading it."""
    try:
        with open(path, "rb"):
            return False
    except PermissionError:
        return True
    except OSError:
        return False
