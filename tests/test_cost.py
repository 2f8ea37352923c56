"""The check for linear CPU time can fail."""

import pytest

from tests.support.cost import assert_linear_time


def test_linear_time_assertion_passes_for_linear_function() -> None:
    assert_linear_time(sum, range, 1_000_000)


@pytest.mark.slow
def test_linear_time_assertion_fails_for_quadratic_function() -> None:
    with pytest.raises(AssertionError):
        assert_linear_time(lambda numbers: [sum(numbers) for _ in numbers], range, 4000)
