"""Pairwise test design: a few rows in which every pair of factor values occurs."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from itertools import combinations, product
from typing import Any

Row = dict[str, Any]
_CANDIDATES = 100


def pairwise(factors: Mapping[str, Sequence[Any]], *, seed: int, include: Sequence[Row] = ()) -> list[Row]:
    """Return the rows in *include*, and greedily add more until all pairs are covered."""
    rng = random.Random(seed)

    def pairs(row: Row) -> set[Any]:
        return set(combinations([(name, row[name]) for name in factors], 2))

    levels = [[(name, value) for value in values] for name, values in factors.items()]
    missing = {pair for first, second in combinations(levels, 2) for pair in product(first, second)}
    rows = list(include)
    missing.difference_update(*map(pairs, rows))
    while missing:
        needed = dict(min(missing, key=repr))
        candidates = [
            {name: rng.choice(values) for name, values in factors.items()} | needed for _ in range(_CANDIDATES)
        ]
        rows.append(max(candidates, key=lambda row: len(pairs(row) & missing)))
        missing -= pairs(rows[-1])
    return rows
