"""Message store options and URL parsing.

Credentials must be in the URL; cloud metadata services are never queried.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal, NamedTuple
from urllib.parse import SplitResult, parse_qsl, unquote, urlsplit

from mtaq.config.addresses import mask_urls
from mtaq.config.option import option
from mtaq.config.values import (
    choice,
    integer,
    optional,
    parse_byte_count,
    parse_byte_count_or_zero,
    parse_whole_seconds,
    queue_name,
    split_list,
)

StorageKind = Literal["dir", "s3", "gs", "azure", "http"]
StoragePolicy = Literal["all", "in", "out", "none"]
ChecksumAlgorithm = Literal["sha256", "xxh3"]

_parse_storage_policy: Callable[[str], StoragePolicy] = choice("all", "in", "out", "none")
_parse_checksum_algorithm: Callable[[str], ChecksumAlgorithm] = choice("sha256", "xxh3")
#: Levels of subdirectories, each named after two digits of the key. One level (256) handles millions of messages.
DEFAULT_DEPTH = 1
_BUCKET_PATTERN = r"[^/?#@]+"
_S3_URL_PATTERN = re.compile(
    rf"s3://(?:(?P<user>[^:@/]*):(?P<secret>[^@]*)@)?(?P<region>{_BUCKET_PATTERN})/(?P<bucket>{_BUCKET_PATTERN})(?P<rest>.*)"
)
_AZURE_URL_PATTERN = re.compile(
    rf"(?:azure|az)://(?:(?P<user>[^:@/]*):(?P<secret>[^@]*)@)?(?P<bucket>{_BUCKET_PATTERN})(?P<rest>.*)"
)
_GCS_URL_PATTERN = re.compile(rf"gs://(?P<bucket>{_BUCKET_PATTERN})(?P<rest>.*)")
_DATABASE_SCHEMES = ("couchbase", "mongodb", "sqlite", "mysql", "postgresql", "postgres")
_FORMAT_HINT = "expected a directory (dir:///var/lib/mtaq/store) or a bucket (s3://access:secret@region/bucket)"


@dataclass(frozen=True, slots=True, kw_only=True)
class StorageAddress:
    """A parsed message store URL.

    Attributes:
        kind: The storage backend; ``http`` is WebDAV.
        location: The directory, bucket name or server URL.
        prefix: The object name prefix within the bucket; may be empty.
        depth: The number of subdirectory levels.
        region: The S3 region.
        endpoint: The URL of a compatible server; empty for the cloud provider's own.
        user: The access key or account name.
        secret: The secret key, or the path of a Google service account file.
    """

    kind: StorageKind
    location: str
    prefix: str = ""
    depth: int = DEFAULT_DEPTH
    region: str = ""
    endpoint: str = ""
    user: str = ""
    secret: str = field(default="", repr=False)


def parse_storage_address(text: str) -> StorageAddress:
    """Parse ``dir:///path``, ``s3://access:secret@region/bucket``, ``gs://``, ``azure://`` or ``http(s)://``.

    Raises:
        ValueError: The URL is invalid. It is not echoed, since it may contain a password.
    """
    scheme, slashes, _ = text.partition("://")
    if text.startswith("/"):
        return StorageAddress(kind="dir", location=text)
    parse = _PARSERS.get(scheme.lower()) if slashes else None
    if parse is not None:
        return parse(text)
    if scheme.lower() in _DATABASE_SCHEMES:
        raise ValueError(f"a database cannot be used as the message store; {_FORMAT_HINT}")
    raise ValueError(f"unknown scheme; {_FORMAT_HINT}")


def _parse_directory(text: str) -> StorageAddress:
    parts = urlsplit(text)
    if parts.netloc or parts.path in ("", "/"):
        raise ValueError("missing directory; expected an absolute path, as in dir:///var/lib/mtaq/store")
    parameters = _parse_query(parts, "depth", "compression")  # MailerQ's "compression" is accepted and ignored
    depth = integer(0, 4)(parameters["depth"]) if "depth" in parameters else DEFAULT_DEPTH
    return StorageAddress(kind="dir", location=unquote(parts.path).rstrip("/"), depth=depth)


def _parse_s3(text: str) -> StorageAddress:
    match = _S3_URL_PATTERN.fullmatch(text)
    if match is None or not match["user"] or not match["secret"]:
        raise ValueError("invalid S3 URL; expected s3://access:secret@region/bucket (encode @ in the secret as %40)")
    prefix, endpoint = _parse_prefix_and_endpoint(match["rest"])
    return StorageAddress(
        kind="s3", location=match["bucket"], prefix=prefix, region=match["region"], endpoint=endpoint,
        user=unquote(match["user"]), secret=unquote(match["secret"]),
    )  # fmt: skip


def _parse_azure(text: str) -> StorageAddress:
    match = _AZURE_URL_PATTERN.fullmatch(text)
    if match is None or not match["user"] or not match["secret"]:
        raise ValueError("invalid Azure URL; expected azure://account:key@container")
    prefix, endpoint = _parse_prefix_and_endpoint(match["rest"])
    return StorageAddress(
        kind="azure", location=match["bucket"], prefix=prefix, endpoint=endpoint,
        user=unquote(match["user"]), secret=unquote(match["secret"]),
    )  # fmt: skip


def _parse_gcs(text: str) -> StorageAddress:
    match = _GCS_URL_PATTERN.fullmatch(text)
    parts = urlsplit(match["rest"]) if match is not None else None
    parameters = {} if parts is None else _parse_query(parts, "account")
    if match is None or parts is None or not parameters.get("account", "").startswith("/"):
        raise ValueError("invalid Google Cloud Storage URL; expected gs://bucket?account=/path/to/service-account.json")
    return StorageAddress(
        kind="gs", location=match["bucket"], prefix=parts.path.strip("/"), secret=parameters["account"]
    )


def _parse_http(text: str) -> StorageAddress:
    parts = urlsplit(text)
    if not parts.hostname or parts.query or parts.fragment:
        raise ValueError("invalid HTTP storage URL; expected http://user:password@host/path")
    location = parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl().rstrip("/")
    return StorageAddress(
        kind="http", location=location, user=unquote(parts.username or ""), secret=unquote(parts.password or "")
    )


def _parse_prefix_and_endpoint(text: str) -> tuple[str, str]:
    """Parse the part of the URL after the bucket name."""
    parts = urlsplit(text)
    endpoint = _parse_query(parts, "endpoint").get("endpoint", "")
    if endpoint and not re.match(r"https?://[^/]", endpoint):
        raise ValueError("endpoint: expected a URL such as https://minio.example.com:9000")
    return parts.path.strip("/"), endpoint


def _parse_query(parts: SplitResult, *allowed_names: str) -> dict[str, str]:
    parameters = dict(parse_qsl(parts.query, keep_blank_values=True))
    if unknown_names := sorted(parameters.keys() - set(allowed_names)):
        raise ValueError(f"unknown query parameter {unknown_names[0][:20]!r}; expected {' or '.join(allowed_names)}")
    return parameters


_PARSERS: dict[str, Callable[[str], StorageAddress]] = {
    "dir": _parse_directory,
    "directory": _parse_directory,
    "s3": _parse_s3,
    "gs": _parse_gcs,
    "azure": _parse_azure,
    "az": _parse_azure,
    "http": _parse_http,
    "https": _parse_http,
}


def _parse_queue_names(text: str) -> tuple[str, ...]:
    return tuple(queue_name(name) for name in split_list(text, ","))


class DiskShare(NamedTuple):
    """A size that is given as a percentage of a disk."""

    percent: int


def _parse_size_or_share(text: str) -> int | DiskShare:
    if not text.endswith("%"):
        return parse_byte_count(text)
    if not re.fullmatch(r"(100|[1-9][0-9]?) ?%", text):
        raise ValueError(f"{text!r} is not a percentage; expected 1% to 100%")
    return DiskShare(int(text[:-1]))


def mask_storage(text: str) -> str:
    """Mask the secret in a message store URL."""
    return text if text.startswith("/") else mask_urls(text.replace(",", "%2C"))


# Formatting is off to keep each option compact. option() returns a dataclass field.
# fmt: off
# ruff: noqa: RUF009

@dataclass(frozen=True, kw_only=True)
class StorageOptions:
    """The message store keeps large content outside the queues; see [Large messages](../guide/message-store.md)."""

    storage_address: StorageAddress | None = option(
        optional(parse_storage_address), "", unit="URL", secret=mask_storage, example="dir:///var/lib/mtaq/store",
        doc="Message store URL: `dir:///path`; `s3://access:secret@region/bucket`, with `?endpoint=https://host` "
            "for S3-compatible servers; `gs://bucket?account=/service-account.json`; "
            "`azure://account:key@container`; or `http://user:password@host/path` for WebDAV. All hosts must use "
            "the same store. If empty, all content stays in the queues.")
    storage_policy: StoragePolicy = option(
        _parse_storage_policy, "all",
        doc="When to write to the store. `in`: while receiving a message. `out`: when deferring a message. `all`: "
            "both. `none`: never (read-only).")
    storage_threshold: int = option(
        parse_byte_count, "1MB", doc="Messages larger than this are kept in the store.")
    storage_total_threshold: int | None = option(
        optional(parse_byte_count), "", example="1MB",
        doc="A message received by SMTP, the spool or the API is also kept in the store if its size times its number "
            "of recipients is larger than this. If the store is unavailable, such a message stays in the queues. If "
            "empty, only `storage-threshold` applies.")
    storage_max_size: int | DiskShare | None = option(
        optional(_parse_size_or_share), "", unit="bytes or %", example="50%",
        doc="Maximum size of the store. Near this size or `storage-reserve`, the content of finished mail is deleted "
            "early, oldest first. At this size, messages over `storage-threshold` get `452`. A percentage refers to "
            "the disk of a directory store, and sets no limit for other backends. If empty, there is no limit.")
    storage_reserve: int | None = option(
        optional(parse_byte_count_or_zero), "", example="2GB",
        doc="Free space that a directory store leaves on its disk for the queues. Messages over `storage-threshold` "
            "get `452` instead of using it. If empty, a quarter of the disk, but at most 1 GB.")
    storage_checksum: ChecksumAlgorithm = option(
        _parse_checksum_algorithm, "sha256", example="xxh3",
        doc="The checksum that detects damage to newly stored content. `xxh3` needs far less CPU time than `sha256`, "
            "but mtaq 0.3 and its client library cannot read such content. Stored content keeps its checksum.")
    storage_ttl: int = option(
        parse_whole_seconds, "604800", unit="seconds",
        doc="How long content is kept beyond `max-delivertime`. Content that a queued message refers to is kept "
            "regardless.")
    storage_queues: tuple[str, ...] = option(
        _parse_queue_names, "", unit="queue names, `,`", example="review",
        doc="Your own RabbitMQ queues that hold messages with stored content. The sweep that deletes unused "
            "content checks these queues for references, in addition to mtaq's own.")
    storage_timeout: int = option(
        parse_whole_seconds, "20", unit="seconds", doc="Timeout for reading or writing one chunk of content.")
    storage_reschedule: int = option(
        parse_whole_seconds, "120", unit="seconds", doc="Retry delay for a message whose content could not be read.")
    storage_threads: int = option(
        integer(1, 1000), "8", doc="Maximum concurrent store reads and writes per process.")

    @property
    def inbound_total_threshold(self) -> float:
        """The ``storage-total-threshold`` in effect; infinite if received mail is not stored."""
        is_enabled = self.storage_address is not None and self.storage_policy in ("in", "all")
        return self.storage_total_threshold if is_enabled and self.storage_total_threshold else math.inf
