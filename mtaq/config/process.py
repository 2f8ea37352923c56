"""Process and logging options."""

from __future__ import annotations

import hashlib
import math
import os
import re
from dataclasses import dataclass
from typing import Literal

from mtaq.config.addresses import HostPort, parse_metrics_address
from mtaq.config.cgroup import read_cpu_limit, read_memory_limit
from mtaq.config.option import option
from mtaq.config.values import (
    choice,
    integer,
    log_targets,
    optional,
    parse_absolute_path,
    parse_boolean,
    parse_byte_count_or_zero,
    parse_seconds_or_zero,
    parse_whole_seconds,
    validate_http_url,
    validate_server_id,
)
from mtaq.model.identity import MAX_SERVER_ID_LENGTH

LogFormat = Literal["auto", "json", "console"]
LogLevel = Literal["debug", "info", "warning", "error"]

#: How long shutdown waits for transactions and delivery attempts in progress.
GRACE_S = 30.0
#: The part of a memory limit that the defaults allow for each worker, including the mail that it holds.
WORKER_MEMORY_BYTES = 256 << 20


def cpu_count() -> int:
    """Return the number of CPUs available to this process."""
    return len(os.sched_getaffinity(0))


def limit_workers(count: int) -> int:
    """Lower a number of workers to what the cgroup's CPU quota and memory limit can sustain, but not below one."""
    count = math.ceil(min(count, read_cpu_limit()))
    return max(1, math.floor(min(count, read_memory_limit() / WORKER_MEMORY_BYTES)))


def derive_smtp_memory() -> str:
    """Return the default ``smtp-memory``: 256 MB, or a quarter of the cgroup's memory limit if that is less."""
    return f"{max(1, math.floor(min(256, read_memory_limit() / 4 / 2**20)))}MB"


def derive_server_id() -> str:
    """Derive a ``server-id`` from the hostname, replacing invalid characters with dashes.

    A name that is too long ends in a hash, because the names of a deployment's pods differ only at the end.
    """
    name = re.sub("[^A-Za-z0-9-]+", "-", os.uname().nodename).strip("-") or "mtaq"
    if len(name) <= MAX_SERVER_ID_LENGTH:
        return name
    suffix = f"-{hashlib.sha256(name.encode()).hexdigest()[:8]}"
    return name[: MAX_SERVER_ID_LENGTH - len(suffix)].rstrip("-") + suffix


# Formatting is off to keep each option compact. option() returns a dataclass field.
# fmt: off
# ruff: noqa: RUF009

@dataclass(frozen=True, kw_only=True)
class ProcessOptions:
    """Directories, worker processes and server identity."""

    data_directory: str = option(
        parse_absolute_path, "/var/lib/mtaq",
        doc="Directory for persistent data, such as the delivery journal.")
    run_directory: str = option(
        parse_absolute_path, "/run/mtaq",
        doc="Runtime directory. Processes that share it form one instance and share its connection limits.")
    user: str | None = option(
        optional(str), "", default_doc="the current user", example="mtaq",
        doc="System user to switch to after binding the ports.")
    server_id: str = option(
        validate_server_id, derive_server_id, default_doc="the hostname", example="relay1",
        doc="Prefix of message IDs: 1 to 31 letters, digits or dashes, unique per host. A longer hostname is "
            "shortened and ends in a hash.")
    smtp_threads: int = option(
        integer(1, 4096), lambda: str(limit_workers(cpu_count())), default_doc="number of CPUs", example="2",
        doc="Number of worker processes for each service (SMTP server and delivery). `mtaq run` starts both, so it "
            "defaults to half the CPUs for each. Capped at the number of CPUs. In a container, the default is at "
            "most the CPU limit, rounded up, and one worker per 256 MB of the memory limit.")
    metrics_port: HostPort | None = option(
        optional(parse_metrics_address), "", unit="`[host:]port`", example="9100",
        doc="HTTP port for `/metrics`, `/live`, `/ready` and `/status`, also used by `mtaq health`. Listens on "
            "loopback unless a host is given; `*:9100` listens on all IPv4 and IPv6 addresses.")


@dataclass(frozen=True, kw_only=True)
class LogOptions:
    """The application log, which has one line per [event](events.md)."""

    application_log: tuple[str, ...] = option(
        log_targets, "stderr", unit="`,`", example="stderr,/var/log/mtaq/mtaq.log",
        doc="Log destinations: `stdout`, `stderr`, `syslog` or absolute paths; empty disables logging. A rotated "
            "or deleted file is reopened within a second.")
    log_format: LogFormat = option(
        choice("auto", "json", "console"), "auto",
        doc="`json`: one JSON object per line. `console`: human-readable. `auto`: `console` on a terminal, "
            "otherwise `json`.")
    log_level: LogLevel = option(
        choice("debug", "info", "warning", "error"), "info", reload=True, doc="Minimum log level.")
    history_size: int = option(
        parse_byte_count_or_zero, "1GB",
        doc="Maximum disk space in `data-directory` for the message history used by `mtaq trace`, `mtaq tail` and "
            "the console. Never exceeds a quarter of the free space. 0 disables the history.")
    history_age: int = option(
        parse_whole_seconds, "2592000", unit="seconds", doc="Retention period of the message history.")
    history_dialogues: int = option(
        parse_seconds_or_zero, "43200", unit="seconds",
        doc="Retention period of SMTP transcripts for delivered messages. Transcripts of failed attempts are kept "
            "as long as the history. Credentials and message content are never recorded.")
    history_subjects: bool = option(
        parse_boolean, "yes", doc="Record subjects in the message history, so that they can be searched.")
    traces_endpoint: str | None = option(
        optional(validate_http_url), "", example="http://127.0.0.1:4318",
        doc="OpenTelemetry endpoint (OTLP over HTTP) that receives a trace for each message. Requires the "
            "`traces` extra.")
    traces_percent: int = option(
        integer(1, 100), "100", doc="Percentage of messages to trace.")
