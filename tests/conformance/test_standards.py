"""docs/reference/standards.md, and the list of known departures from other projects' test vectors."""

from __future__ import annotations

import pytest

from tests.conformance.standards import main
from tests.conformance.vectors import SUITES, case_ids, departures


def test_documentation_page_of_supported_standards_is_up_to_date() -> None:
    assert main(["--check"]) == 0, "run scripts/dev/standards"


def test_each_known_deviation_from_test_vectors_names_an_existing_case_and_a_reason() -> None:
    seen: set[tuple[str, str]] = set()
    for row in departures():
        assert row.suite in SUITES
        known = set(case_ids(row.suite))
        for case_id in row.ids:
            assert case_id in known, case_id
            assert (row.suite, case_id) not in seen, case_id
            seen.add((row.suite, case_id))
        assert row.we
        assert row.reason


@pytest.mark.parametrize("suite", SUITES)
def test_case_ids_are_unique_within_each_conformance_suite(suite: str) -> None:
    ids = case_ids(suite)
    assert "None" not in ids
    assert len(set(ids)) == len(ids)
