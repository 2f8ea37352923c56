"""Search domains from resolv.conf(5), for host names that the operator configured."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple


class SearchList(NamedTuple):
    """The ``search`` domains and the ``ndots`` option."""

    domains: tuple[str, ...] = ()
    ndots: int = 1

    def expand(self, host: str) -> list[str]:
        """Return the names to query for *host*, in the C library's order."""
        if host.endswith("."):
            return [host]
        qualified_names = [f"{host}.{domain}" for domain in self.domains]
        return [host, *qualified_names] if host.count(".") >= self.ndots else [*qualified_names, host]


def read_search_list(environ: Mapping[str, str], path: Path = Path("/etc/resolv.conf")) -> SearchList:
    """Read the search list from *path*; ``LOCALDOMAIN`` and ``RES_OPTIONS`` override it."""
    try:
        lines = path.read_text(errors="replace").splitlines()
    except OSError:
        lines = []
    if "LOCALDOMAIN" in environ:
        lines.append(f"search {environ['LOCALDOMAIN']}")
    lines.append(f"options {environ.get('RES_OPTIONS', '')}")
    domains: tuple[str, ...] = ()
    ndots = 1
    for line in lines:
        match re.split("[#;]", line)[0].split():
            case ["search" | "domain", *names]:
                domains = tuple(name.strip(".") for name in names if name.strip("."))
            case ["options", *options]:
                for option in options:
                    if match := re.fullmatch(r"ndots:([0-9]{1,3})", option):
                        ndots = int(match[1])
    return SearchList(domains, ndots)
