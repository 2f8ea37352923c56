"""On-disk MTA-STS cache: one file per domain, shared by all processes.

Policies persist until they expire so that a restart does not allow a downgrade. Unreadable files count as missing, and
failed writes are retried on the next fetch. All functions block on disk I/O.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import secrets
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from mtaq.deliver.tls.mta_sts import StsPolicy, from_json, to_json
from mtaq.model.times import format_time, parse_time

_FORMAT_VERSION = 1
#: Maximum cached policies; those closest to expiry are evicted first.
MAX_FILES = 20_000
#: Maximum size of a cache file.
_MAX_BYTES = 65_536


@dataclass(frozen=True, slots=True)
class CachedPolicy:
    """A fetched policy; ``id`` comes from the domain's TXT record."""

    domain: str
    policy: StsPolicy
    id: str
    fetched_at: datetime

    def is_valid(self, now: datetime) -> bool:
        """Return whether the policy is still in force."""
        return now < self.expires_at

    @property
    def expires_at(self) -> datetime:
        """When the policy expires."""
        return self.fetched_at + timedelta(seconds=self.policy.max_age_s)


class PolicyStore:
    """Policy files in *directory*, which is created on demand."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def read(self, domain: str) -> CachedPolicy | None:
        """Return the cached policy of *domain*, if any."""
        cached_policy = _read_policy_file(self._get_path(domain))
        return cached_policy if cached_policy is not None and cached_policy.domain == domain else None

    def write(self, cached_policy: CachedPolicy) -> None:
        """Save a policy, atomically replacing the previous one.

        Raises:
            OSError: The file cannot be written.
        """
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        fields = {
            "format": _FORMAT_VERSION,
            "domain": cached_policy.domain,
            "id": cached_policy.id,
            "fetched": format_time(cached_policy.fetched_at),
            "policy": to_json(cached_policy.policy),
        }
        path = self._get_path(cached_policy.domain)
        temp_path = path.with_suffix(f".{secrets.token_hex(8)}")
        try:
            temp_path.write_text(json.dumps(fields), "utf-8")
            os.replace(temp_path, path)
        except OSError:
            temp_path.unlink(missing_ok=True)
            raise

    def all(self) -> Iterator[CachedPolicy]:
        """Yield all cached policies."""
        for path in self._list_paths():
            cached_policy = _read_policy_file(path)
            if cached_policy is not None:
                yield cached_policy

    def prune(self, now: datetime) -> None:
        """Delete expired policies, partial files older than a day, and files beyond ``MAX_FILES``."""
        files_by_expiry: list[tuple[datetime, Path]] = []
        for path in self._list_paths():
            cached_policy = _read_policy_file(path)
            if cached_policy is not None and cached_policy.is_valid(now):
                files_by_expiry.append((cached_policy.expires_at, path))
            elif cached_policy is not None or _is_older_than_a_day(path, now):
                path.unlink(missing_ok=True)
        for _, path in sorted(files_by_expiry)[: max(0, len(files_by_expiry) - MAX_FILES)]:
            path.unlink(missing_ok=True)

    def _list_paths(self) -> list[Path]:
        try:
            return sorted(self._directory.iterdir())
        except OSError:
            return []

    def _get_path(self, domain: str) -> Path:
        # Hash the domain, which could exceed the file name length limit.
        return self._directory / f"{hashlib.sha256(domain.encode()).hexdigest()[:40]}.json"


def _read_policy_file(path: Path) -> CachedPolicy | None:
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError, RecursionError), path.open("rb") as file:
        fields = json.loads(file.read(_MAX_BYTES))
        if fields["format"] == _FORMAT_VERSION:
            policy, fetched_at = from_json(fields["policy"]), parse_time(fields["fetched"])
            return CachedPolicy(str(fields["domain"]), policy, str(fields["id"]), fetched_at)
    return None


def _is_older_than_a_day(path: Path, now: datetime) -> bool:
    with contextlib.suppress(OSError):
        return datetime.fromtimestamp(path.stat().st_mtime, UTC) < now - timedelta(days=1)
    return False
