"""The options of the message store, and the form of its address.

An address always brings its own credentials: none are looked for at a cloud's metadata service.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal
from urllib.parse import SplitResult, parse_qsl, unquote, urlsplit

from mtaq.config.addresses import mask_urls
from mtaq.config.option import option
from mtaq.config.values import byte_count, choice, integer, optional, queue_name, seconds, split

StorageKind = Literal["dir", "s3", "gs", "azure", "http"]
StoragePolicy = Literal["all", "in", "out", "none"]

_policy: Callable[[str], StoragePolicy] = choice("all", "in", "out", "none")
#: Nested folders, each with two digits of the name: 256 of them serve millions of messages.
DEFAULT_DEPTH = 1
_BUCKET = r"[^/?#@]+"
_S3 = re.compile(
    rf"s3://(?:(?P<user>[^:@/]*):(?P<secret>[^@]*)@)?(?P<region>{_BUCKET})/(?P<bucket>{_BUCKET})(?P<rest>.*)"
)
_AZURE = re.compile(rf"(?:azure|az)://(?:(?P<user>[^:@/]*):(?P<secret>[^@]*)@)?(?P<bucket>{_BUCKET})(?P<rest>.*)")
_GCS = re.compile(rf"gs://(?P<bucket>{_BUCKET})(?P<rest>.*)")
_DATABASES = ("couchbase", "mongodb", "sqlite", "mysql", "postgresql", "postgres")
_HERE = "expected a folder, dir:///var/lib/mtaq/store, or a bucket, s3://access:secret@region/bucket"


@dataclass(frozen=True, slots=True, kw_only=True)
class StorageAddress:
    """Where the message store is.

    Attributes:
        kind: A folder, one of three kinds of buckets, or a WebDAV server.
        place: The folder, the bucket's name, or the server's URL.
        prefix: What the names of objects begin with in the bucket; empty for nothing.
        depth: Nested folders.
        region: Of an S3 bucket.
        endpoint: URL of a server that speaks like S3, Google's or Azure's; empty for theirs.
        user: Access key, or the account.
        secret: Its secret, or the path of a file with Google's service account.
    """

    kind: StorageKind
    place: str
    prefix: str = ""
    depth: int = DEFAULT_DEPTH
    region: str = ""
    endpoint: str = ""
    user: str = ""
    secret: str = field(default="", repr=False)


def storage_address(text: str) -> StorageAddress:
    """``dir:///folder``, ``s3://access:secret@region/bucket``, ``gs://``, ``azure://`` or ``http(s)://``.

    Raises:
        ValueError: What is expected; the value itself is never repeated, it may hold a password.
    """
    scheme, slashes, _ = text.partition("://")
    if text.startswith("/"):
        return StorageAddress(kind="dir", place=text)
    read = _FORMS.get(scheme.lower()) if slashes else None
    if read is not None:
        return read(text)
    if scheme.lower() in _DATABASES:
        raise ValueError(f"messages are not kept in a database here; {_HERE}")
    raise ValueError(f"unknown form; {_HERE}")


def _folder(text: str) -> StorageAddress:
    parts = urlsplit(text)
    if parts.netloc or parts.path in ("", "/"):
        raise ValueError("a folder is missing; expected dir:/// and an absolute path: dir:///var/lib/mtaq/store")
    given = _parameters(parts, "depth", "compression")  # the latter is MailerQ's, whose files nobody reads here
    depth = integer(0, 4)(given["depth"]) if "depth" in given else DEFAULT_DEPTH
    return StorageAddress(kind="dir", place=unquote(parts.path).rstrip("/"), depth=depth)


def _s3(text: str) -> StorageAddress:
    match = _S3.fullmatch(text)
    if match is None or not match["user"] or not match["secret"]:
        raise ValueError("expected s3://access:secret@region/bucket (in the secret, @ is %40)")
    prefix, endpoint = _rest(match["rest"])
    return StorageAddress(
        kind="s3", place=match["bucket"], prefix=prefix, region=match["region"], endpoint=endpoint,
        user=unquote(match["user"]), secret=unquote(match["secret"]),
    )  # fmt: skip


def _azure(text: str) -> StorageAddress:
    match = _AZURE.fullmatch(text)
    if match is None or not match["user"] or not match["secret"]:
        raise ValueError("expected azure://account:key@container")
    prefix, endpoint = _rest(match["rest"])
    return StorageAddress(
        kind="azure", place=match["bucket"], prefix=prefix, endpoint=endpoint,
        user=unquote(match["user"]), secret=unquote(match["secret"]),
    )  # fmt: skip


def _gcs(text: str) -> StorageAddress:
    match = _GCS.fullmatch(text)
    parts = urlsplit(match["rest"]) if match is not None else None
    given = {} if parts is None else _parameters(parts, "account")
    if match is None or parts is None or not given.get("account", "").startswith("/"):
        raise ValueError("expected gs://bucket?account=/path/to/service-account.json")
    return StorageAddress(kind="gs", place=match["bucket"], prefix=parts.path.strip("/"), secret=given["account"])


def _http(text: str) -> StorageAddress:
    parts = urlsplit(text)
    if not parts.hostname or parts.query or parts.fragment:
        raise ValueError("expected http://user:password@host/folder")
    place = parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl().rstrip("/")
    return StorageAddress(
        kind="http", place=place, user=unquote(parts.username or ""), secret=unquote(parts.password or "")
    )


def _rest(text: str) -> tuple[str, str]:
    """Return the prefix and the endpoint behind a bucket's name."""
    parts = urlsplit(text)
    endpoint = _parameters(parts, "endpoint").get("endpoint", "")
    if endpoint and not re.match(r"https?://[^/]", endpoint):
        raise ValueError("endpoint: expected a URL such as https://minio.example.com:9000")
    return parts.path.strip("/"), endpoint


def _parameters(parts: SplitResult, *known: str) -> dict[str, str]:
    given = dict(parse_qsl(parts.query, keep_blank_values=True))
    if unknown := sorted(given.keys() - set(known)):
        raise ValueError(f"{unknown[0][:20]!r} behind the ? is not known; expected {' or '.join(known)}")
    return given


_FORMS: dict[str, Callable[[str], StorageAddress]] = {
    "dir": _folder, "directory": _folder, "s3": _s3, "gs": _gcs, "azure": _azure, "az": _azure, "http": _http,
    "https": _http,
}  # fmt: skip


def _queue_names(text: str) -> tuple[str, ...]:
    return tuple(queue_name(name) for name in split(text, ","))


def mask_storage(text: str) -> str:
    """Hide the secret of an address."""
    return text if text.startswith("/") else mask_urls(text.replace(",", "%2C"))


# One option is one paragraph here; the formatter would give every argument a line. option() stands for a field.
# fmt: off
# ruff: noqa: RUF009

@dataclass(frozen=True, kw_only=True)
class StorageOptions:
    """The message store: large content is kept beside the queues, see [Large messages](../guide/store.md)."""

    storage_address: StorageAddress | None = option(
        optional(storage_address), "", unit="URL", secret=mask_storage, example="dir:///var/lib/mtaq/store",
        doc="`dir:///folder`; `s3://access:secret@region/bucket`, with `?endpoint=https://host` for servers that speak "
            "like S3; `gs://bucket?account=/service-account.json`; `azure://account:key@container`; "
            "`http://user:password@host/folder` for WebDAV. All hosts of an instance need the same one. Empty: all "
            "content is in the queues.")
    storage_policy: StoragePolicy = option(
        _policy, "all",
        doc="`in`: what is received goes there while it arrives. `out`: what is tried again later does. `all`: both. "
            "`none`: the store is only read.")
    storage_threshold: int = option(
        byte_count, "1MB", doc="Content of more than this goes to the store.")
    storage_ttl: int = option(
        seconds, "604800", unit="seconds",
        doc="How long content is kept beyond `max-delivertime`. Content that a queued message refers to is kept "
            "regardless.")
    storage_queues: tuple[str, ...] = option(
        _queue_names, "", unit="queue names, `,`", example="review",
        doc="Your own RabbitMQ queues that hold messages with stored content. The sweep reads them as well as mtaq's "
            "queues.")
    storage_timeout: int = option(
        seconds, "20", unit="seconds", doc="Longest wait for one piece of content to be read or written.")
    storage_reschedule: int = option(
        seconds, "120", unit="seconds", doc="When a message comes again whose content could not be read.")
    storage_threads: int = option(
        integer(1, 1000), "8", doc="Pieces that each process reads and writes at a time.")
