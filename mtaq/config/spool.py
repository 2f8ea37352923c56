"""Spool directory options."""

from __future__ import annotations

from dataclasses import dataclass

from mtaq.config.option import option
from mtaq.config.values import optional, parse_absolute_path, parse_boolean, parse_seconds_or_zero

# Formatting is off to keep each option compact. option() returns a dataclass field.
# fmt: off

@dataclass(frozen=True, kw_only=True)
class SpoolOptions:
    """A pickup directory whose files are processed like mail received over SMTP."""

    spool_directory: str | None = option(
        optional(parse_absolute_path), "", example="/var/spool/mtaq",
        doc="Directory scanned every second for messages, one per file. Recipients are read from `To`, `Cc` and "
            "`Bcc`. The directory must be owned by the user that mtaq runs as.")
    spool_fail_directory: str | None = option(
        optional(parse_absolute_path), "", default_doc="none (rejected files are not moved)",
        example="/var/spool/mtaq-failed",
        doc="Directory for permanently rejected files. Each file gets a `.reason` file with the error.")
    spool_delay: int = option(
        parse_seconds_or_zero, "0", unit="seconds", example="5",
        doc="How long a file must be unmodified before it is picked up. Use this if programs write their files in "
            "place instead of moving complete files into the directory.")
    spool_remove: bool = option(
        parse_boolean, "true",
        doc="Delete each file once its message is safely queued. `false` moves it to the `done` subdirectory.")
    spool_extract: bool = option(
        parse_boolean, "true",
        doc="Convert `x-mq-*` headers to JSON properties and remove them. `false` leaves them in the message.")
