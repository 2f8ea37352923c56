"""Test vectors from other projects, and the list of cases that mtaq does not pass ("departures").

To add a suite:

1. Put its JSON file, as published, in a directory here, and its messages in a directory of the same name beside it.
   List the directory in ``DIRECTORIES``, and add the licence to ``LICENSES/`` and to ``LICENSES/README.md``.
   Don't copy a suite whose licence is not permissive.
2. Write ``test_<directory>.py`` with ``@pytest.mark.parametrize("case", params("<directory>/<name>"))``. List any case
   that cannot pass in ``departures.json``. The test asserts ``is_met is not departs(suite, case["id"])``, so it also
   fails when a listed case starts to pass.
3. Run ``scripts/dev/standards`` to update the counts.

A file has either ``cases``, or ``scenarios`` that each have a zone and named ``tests``. Each such test is a case with
the ID ``<scenario description>/<name>`` and a ``scenario`` key. A case without an ``id`` uses its ``file`` or
``about``. In a file with several kinds of cases (``KINDS``), each has the ID ``<kind>/<id or number>`` and a ``kind``.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import pytest

HERE = Path(__file__).parent

DIRECTORIES = (
    "address", "arc", "authres", "crypt", "dane", "dkim", "dmarc", "mime", "mta-sts", "proxy", "reports", "smtp", "spf",
)  # fmt: skip
#: The vector files, by the suite names used in ``departures.json``.
SUITES = {
    f"{directory}/{path.stem}": path for directory in DIRECTORIES for path in sorted((HERE / directory).glob("*.json"))
}


#: Keys of ``mta-sts/mta-sts.json``.
KINDS = ("policies", "txt", "mx_match")


class Departure(NamedTuple):
    """Cases of a suite that mtaq does not pass, with its behaviour and the reason."""

    suite: str
    ids: tuple[str, ...]
    we: str
    reason: str


@cache
def departures() -> tuple[Departure, ...]:
    """Return every departure, in the file's order."""
    rows = json.loads((HERE / "departures.json").read_text("utf-8"))
    return tuple(Departure(row["suite"], tuple(row["ids"]), row["we"], row["reason"]) for row in rows)


def departs(suite: str, case_id: object) -> bool:
    """Return whether this case is a listed departure."""
    return any(row.suite == suite and str(case_id) in row.ids for row in departures())


@cache
def about(suite: str) -> dict[str, Any]:
    """Return the contents of a suite's JSON file."""
    loaded: dict[str, Any] = json.loads(SUITES[suite].read_text("utf-8"))
    return loaded


def home(suite: str) -> Path:
    """Return the base directory of a suite's message files."""
    return SUITES[suite].parent


@cache
def cases(suite: str) -> list[dict[str, Any]]:
    """Return the cases of a suite, each with its ``id``."""
    return list(identified(about(suite)))


def identified(loaded: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the cases of a vector file in any of its formats, each with its ``id``."""
    for case in loaded.get("cases", ()):
        yield {"id": case.get("file") or case.get("about"), **case}
    for scenario in loaded.get("scenarios", ()):
        for name, case in scenario["tests"].items():
            yield {**case, "id": f"{scenario['description']}/{name}", "scenario": scenario}
    for kind in KINDS:
        for number, case in enumerate(loaded.get(kind, ()), 1):
            yield {**case, "id": f"{kind}/{case.get('id', number)}", "kind": kind}


def mime_samples() -> list[tuple[dict[str, Any], bytes]]:
    """Return every case of the MIME suites with its message."""
    suites = [suite for suite in SUITES if suite.startswith("mime/")]
    samples = [(case, (home(suite) / case["file"]).read_bytes()) for suite in suites for case in cases(suite)]
    assert samples
    return samples


def case_ids(suite: str) -> list[str]:
    """Return the IDs of a suite's cases."""
    return [str(case["id"]) for case in cases(suite)]


def params(suite: str) -> list[Any]:
    """Return a suite's cases for ``pytest.mark.parametrize``."""
    return [pytest.param(case, id=str(case["id"])) for case in cases(suite)]
