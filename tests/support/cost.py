"""Check how CPU time grows with the size of the input, independently of the machine's speed and load."""

from __future__ import annotations

import gc
import math
import time
from collections.abc import Callable
from typing import TypeVar

_Input = TypeVar("_Input")

#: One large input is compared with this many small ones of the same total size.
#: Linear code takes equally long for both, and quadratic code takes this many times longer for the large one.
_SCALE = 32
_MAX_RATIO = 5
#: Differences below this are noise, such as page faults or a coarse clock.
_NOISE_S = 0.02
_ATTEMPTS = 5


def assert_linear_time(function: Callable[[_Input], object], make_input: Callable[[int], _Input], size: int) -> None:
    """Assert that the CPU time of ``function(make_input(n))`` grows about linearly with *n*, up to *size*.

    Choose a *size* at which quadratic code would need at least 0.1 s. Only the calling thread is measured.
    """
    small, large = make_input(size // _SCALE), make_input(size)
    function(small)  # lazy imports and compiled patterns must not count
    small_s = large_s = math.inf
    for _ in range(_ATTEMPTS):
        small_s = min(small_s, _measure(function, small, repeat=_SCALE))
        large_s = min(large_s, _measure(function, large, repeat=1))
        if large_s <= _MAX_RATIO * small_s + _NOISE_S:
            return
    raise AssertionError(
        f"one input of size {size} took {large_s:.3f} s, but {_SCALE} of size {size // _SCALE} took {small_s:.3f} s"
    )


def _measure(function: Callable[[_Input], object], argument: _Input, *, repeat: int) -> float:
    """Return the CPU time in seconds, without garbage collection, whose cost depends on the earlier tests."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        started_at = time.thread_time()
        for _ in range(repeat):
            function(argument)
        return time.thread_time() - started_at
    finally:
        if was_enabled:
            gc.enable()
