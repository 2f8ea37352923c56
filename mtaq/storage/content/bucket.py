"""Storage backend for S3, Google Cloud Storage, Azure and WebDAV, using obstore.

Only one upload part is in memory at a time. Only the first line of an obstore error is kept, because the rest echoes
the request.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import quote

from mtaq.config.storage import StorageAddress
from mtaq.model.errors import ConfigError, ContentLost, StoreError, StoreUnavailable
from mtaq.model.extras import describe_missing_extra
from mtaq.model.stored_key import get_origin_store_id
from mtaq.storage.content.objects import MARKER_NAME, StoredObject, is_managed_name

if TYPE_CHECKING:
    from obstore import WritableFile

T = TypeVar("T")

#: obstore reads these variables, and some of them override its arguments.
_CLOUD_VARIABLES = ("AWS_", "AZURE_", "GOOGLE_", "SERVICE_ACCOUNT", "IDENTITY_ENDPOINT")
#: The minimum S3 multipart size.
_UPLOAD_PART_BYTES = 5 << 20
#: WebDAV has no multipart upload, so objects are buffered whole.
_MAX_BUFFERED_BYTES = 1 << 30
#: Prefix for mtaq's objects, so that garbage collection ignores the rest of the bucket.
_OBJECT_PREFIX = "mtaq"
#: Objects per list or delete request.
_BATCH_SIZE = 1000
#: A missing bucket is an outage, not lost content.
_NO_BUCKET_ERRORS = ("NoSuchBucket", "ContainerNotFound", "The specified bucket does not exist")


class BucketBackend:
    """A ``StorageBackend`` for an object storage bucket."""

    max_note_batch = 1  # each note is a round trip, so they are written concurrently
    block_bytes = 1 << 20

    def __init__(self, address: StorageAddress, *, timeout_s: float) -> None:
        """Use the bucket at *address*, with a timeout of *timeout_s* per request.

        Raises:
            ConfigError: obstore is not installed, or the address is invalid.
        """
        try:
            import obstore
        except ImportError as error:
            problem = describe_missing_extra("store")
            raise ConfigError(problem, key="storage-address") from error
        self._obstore = obstore
        account = address.user if address.kind == "azure" else ""
        self._location = f"{address.kind} {address.endpoint} {account} {address.location} {address.prefix}".encode()
        self._part_bytes = _MAX_BUFFERED_BYTES if address.kind == "http" else _UPLOAD_PART_BYTES
        try:
            with _without_cloud_variables():
                self._store: Any = _open_store(address, timeout_s)
        except Exception as error:
            raise ConfigError(_summarize_error(error), key="storage-address") from error

    def identity(self) -> bytes:
        """Return the store's identity.

        A new store's identity is derived from its address, so that processes initializing it concurrently agree.
        """
        path = f"{_OBJECT_PREFIX}/{MARKER_NAME}"
        with contextlib.suppress(ContentLost), _translate_errors(MARKER_NAME):
            return bytes(self._store.get(path).bytes())
        with contextlib.suppress(StoreError), _translate_errors(MARKER_NAME):  # the credentials may be read-only
            self._store.put(path, self._location)
        return self._location

    def begin_upload(self, name: str, *, is_new: bool = False) -> BucketUpload:
        """Start an upload."""
        with _translate_errors(name):
            return BucketUpload(
                self._obstore.open_writer(
                    self._store, _to_object_path(name), buffer_size=self._part_bytes, max_concurrency=1
                )
            )

    def read(self, name: str, start: int, size_bytes: int) -> bytes:
        """Read a byte range of an object."""
        try:
            return bytes(
                _request_object(name, lambda path: self._store.get_range(path, start=start, length=size_bytes))
            )
        except StoreUnavailable as error:
            # Servers reject a range that starts past the end (416), where a file just returns nothing.
            if "range" in str(error).lower() and start >= self.size(name):
                return b""
            raise

    def size(self, name: str) -> int:
        """Return the size of an object."""
        return int(_request_object(name, self._store.head)["size"])

    def modified_at(self, name: str) -> datetime:
        """Return the modification time of an object."""
        modified_at: datetime = _request_object(name, self._store.head)["last_modified"]
        return modified_at

    def touch(self, name: str) -> None:
        """Write an empty object."""
        with _translate_errors(name):
            self._store.put(_to_object_path(name), b"")

    def rename_empty(self, old_name: str, new_name: str) -> None:
        """Replace one empty object with another."""
        self.touch(new_name)
        self.delete([old_name])

    def delete(self, names: Iterable[str]) -> None:
        """Delete objects in batches, ignoring missing ones."""
        remaining_paths = [_to_object_path(name) for name in names]
        while remaining_paths:
            batch, remaining_paths = remaining_paths[:_BATCH_SIZE], remaining_paths[_BATCH_SIZE:]
            with _translate_errors(batch[0]), contextlib.suppress(FileNotFoundError):
                self._store.delete(batch)

    def measure_bytes(self) -> int:
        """Return the total size of the objects that mtaq wrote to the bucket."""
        return sum(item.size_bytes for item in self._iter_objects())

    def list_objects(self) -> Iterator[StoredObject]:
        """Yield the objects that mtaq wrote to the bucket, sorted by name."""
        return iter(sorted(self._iter_objects()))  # servers do not guarantee an order

    def _iter_objects(self) -> Iterator[StoredObject]:
        with _translate_errors("the bucket"):
            for batch in self._store.list(_OBJECT_PREFIX, chunk_size=_BATCH_SIZE):
                for item in batch:
                    name = item["path"].rpartition("/")[2]
                    if is_managed_name(name):
                        yield StoredObject(name, item["size"], item["last_modified"])


class BucketUpload:
    """An ``Upload`` to a bucket."""

    def __init__(self, file: WritableFile) -> None:
        self._file = file

    def write(self, data: bytes) -> None:
        """Append *data*."""
        with _translate_errors("the bucket"):
            self._file.write(data)

    def commit(self) -> None:
        """Complete the upload."""
        with _translate_errors("the bucket"):
            self._file.close()

    def abort(self) -> None:
        """Cancel the upload, ignoring errors."""
        with contextlib.suppress(Exception):  # the bucket's lifecycle rules remove any leftover parts
            self._file.__exit__(RuntimeError, RuntimeError("upload aborted"), None)


def _to_object_path(name: str) -> str:
    return f"{_OBJECT_PREFIX}/{name}" if is_managed_name(name) or name.startswith(MARKER_NAME) else name


def _request_object(name: str, send: Callable[[str], T]) -> T:
    """Send a request for an object, trying the path at which mtaq would have stored it first.

    If the object is not there, the plain name is tried, since a script may have written it.
    """
    if get_origin_store_id(name) is not None or name.startswith(MARKER_NAME):
        with _translate_errors(name):
            return send(_to_object_path(name))
    if is_managed_name(name):
        with contextlib.suppress(ContentLost), _translate_errors(name):
            return send(_to_object_path(name))
    with _translate_errors(name):
        return send(name)


@contextlib.contextmanager
def _without_cloud_variables() -> Iterator[None]:
    """Hide the cloud SDKs' environment variables; obstore has no option to ignore them."""
    hidden_variables = {name: os.environ.pop(name) for name in list(os.environ) if name.startswith(_CLOUD_VARIABLES)}
    try:
        yield
    finally:
        os.environ.update(hidden_variables)


def _open_store(address: StorageAddress, timeout_s: float) -> Any:
    from obstore import store

    options: dict[str, Any] = {
        "client_options": {"timeout": f"{timeout_s:g}s", "connect_timeout": "5s", "allow_http": True},
        "retry_config": {"max_retries": 2, "retry_timeout": timedelta(seconds=timeout_s)},
    }
    prefix = address.prefix or None
    endpoint: dict[str, Any] = {"endpoint": address.endpoint} if address.endpoint else {}
    if address.kind == "s3":
        return store.S3Store(
            address.location, prefix=prefix, region=address.region, access_key_id=address.user,
            secret_access_key=address.secret, **endpoint, **options,
        )  # fmt: skip
    if address.kind == "azure":
        return store.AzureStore(
            address.location,
            prefix=prefix,
            account_name=address.user,
            account_key=address.secret,
            **endpoint,
            **options,
        )
    if address.kind == "gs":
        return store.GCSStore(address.location, prefix=prefix, service_account=address.secret, **options)
    url = address.location
    if address.user:
        url = url.replace("://", f"://{quote(address.user, safe='')}:{quote(address.secret, safe='')}@", 1)
    return store.HTTPStore(url, **options)


@contextlib.contextmanager
def _translate_errors(name: str) -> Iterator[None]:
    try:
        yield
    except StoreError:
        raise
    except FileNotFoundError as error:
        if any(marker in str(error) for marker in _NO_BUCKET_ERRORS):
            raise StoreUnavailable("no such bucket; check storage-address") from None
        raise ContentLost(f"{name} is not in the message store") from None
    except Exception as error:  # obstore raises classes of its own, OSError and ValueError
        raise StoreUnavailable(_summarize_error(error)) from None


def _summarize_error(error: Exception) -> str:
    """Return the first line of an error, without the request URL."""
    line = str(error).strip().partition("\n")[0]
    prefix, separator, detail = line.partition("Error performing ")
    return (prefix + detail.partition(" - ")[2] if separator and " - " in detail else line)[:300]
