"""``/etc/hosts`` lookups (hosts(5)), which take precedence over DNS.

As in the C library, an unreadable file is treated as empty and malformed lines are skipped.
"""

from __future__ import annotations

import ipaddress
import os
from pathlib import Path


class HostsFile:
    """The contents of ``/etc/hosts``, reloaded when the file changes."""

    def __init__(self, path: Path = Path("/etc/hosts")) -> None:
        self._path = path
        self._file_fingerprint: tuple[int, int, int] | None = None
        self._addresses: dict[str, list[str]] = {}
        self._names: dict[str, str] = {}

    def addresses(self, name: str) -> list[str]:
        """Return the IP addresses of *name* (no trailing dot), in the file's order; empty when it is not listed."""
        self._refresh()
        return list(self._addresses.get(name.lower(), ()))

    def find_hostname(self, ip: str) -> str | None:
        """Return the first hostname listed for *ip*, if any."""
        self._refresh()
        return self._names.get(ip)

    def _refresh(self) -> None:
        try:
            stat = os.stat(self._path)
        except OSError:
            file_fingerprint = None
        else:
            file_fingerprint = (stat.st_mtime_ns, stat.st_size, stat.st_ino)
        if file_fingerprint == self._file_fingerprint:
            return
        self._file_fingerprint = file_fingerprint
        self._read()

    def _read(self) -> None:
        self._addresses, self._names = {}, {}
        try:
            text = self._path.read_text("utf-8", "replace")
        except OSError:
            return
        for line in text.splitlines():
            self._add_line(line.partition("#")[0].split())

    def _add_line(self, fields: list[str]) -> None:
        if len(fields) < 2:
            return
        try:
            ip = str(ipaddress.ip_address(fields[0]))
        except ValueError:
            return
        self._names.setdefault(ip, fields[1].lower())
        for name in fields[1:]:
            ips = self._addresses.setdefault(name.lower(), [])
            if ip not in ips:
                ips.append(ip)
