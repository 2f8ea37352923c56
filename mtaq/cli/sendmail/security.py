"""The TLS and SMTP AUTH options of ``mtaq send``."""

from __future__ import annotations

import argparse
import ssl
from dataclasses import dataclass, field
from pathlib import Path

from mtaq.model.errors import ConfigError
from mtaq.model.secret_file import decode_secret
from mtaq.net.tls import client_context

_MAX_PASSWORD_FILE_BYTES = 4096


@dataclass(frozen=True, slots=True)
class SessionSecurity:
    """How to protect the connection and log in. By default, STARTTLS is used if offered, and nothing is verified.

    Attributes:
        requires_tls: Whether to give up if the server does not offer STARTTLS.
        verifying_context: The TLS context, if the certificate must be valid.
        username: The SMTP AUTH user; ``None`` to send without logging in.
    """

    requires_tls: bool = False
    verifying_context: ssl.SSLContext | None = None
    username: str | None = None
    password: str = field(default="", repr=False)


def add_security_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options that ``resolve_security`` reads."""
    parser.add_argument("--username", metavar="NAME", help="log in with SMTP AUTH; requires --password-file")
    parser.add_argument("--password-file", metavar="FILE", type=Path, help="a file that holds the SMTP AUTH password")
    parser.add_argument(
        "--security",
        choices=("opportunistic", "required", "verified"),
        help=(
            "use STARTTLS if offered, require it, or also verify the certificate; default: opportunistic, but with "
            "--username, verified for --server and required for the local relay"
        ),
    )
    parser.add_argument(
        "--ca-file", metavar="FILE", type=Path, help="verify the server's certificate with the CAs in this PEM file"
    )


def resolve_security(args: argparse.Namespace) -> SessionSecurity:
    """Return the security of the session, reading the password and CA files.

    Raises:
        ValueError: The options contradict each other, or a file cannot be used.
    """
    if (args.username is None) != (args.password_file is None):
        raise ValueError("--username and --password-file must be used together")
    if args.username is not None and not (args.username and args.username.isprintable()):
        raise ValueError("--username: expected one line of text")
    if args.mode == "s" and (args.username or args.security or args.ca_file):
        raise ValueError("with -bs, the caller's own SMTP session must use STARTTLS and log in")
    level = args.security or _choose_default_level(args)
    if args.ca_file and level != "verified":
        raise ValueError(f"--ca-file has no effect with --security {level}")
    try:
        context = client_context(verified=True, ca_file=args.ca_file) if level == "verified" else None
    except ConfigError as error:
        raise ValueError(f"--ca-file: {error}") from error
    password = _read_password(args.password_file) if args.username else ""
    return SessionSecurity(level != "opportunistic", context, args.username, password)


def _choose_default_level(args: argparse.Namespace) -> str:
    if args.ca_file:
        return "verified"
    if args.username is None:
        return "opportunistic"
    # The local relay is reached at an IP address of this host, which its certificate does not name.
    return "required" if args.server is None else "verified"


def _read_password(path: Path) -> str:
    """Read the password. Errors omit *path*, in case the user passed the password instead of a file name."""
    try:
        with path.open("rb") as file:
            content = file.read(_MAX_PASSWORD_FILE_BYTES + 1)
        password = decode_secret(content)
    except OSError as error:
        raise ValueError(f"--password-file: cannot read the file: {error.strerror}") from None
    except ValueError as error:
        raise ValueError(f"--password-file: {error}") from None
    if len(content) > _MAX_PASSWORD_FILE_BYTES or not password or not password.isprintable():
        raise ValueError("--password-file: expected a file with one line, which holds the password")
    return password
