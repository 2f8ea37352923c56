"""Replaces ``time.sleep`` for ``./scripts/test --days``, because faketime breaks the call that it uses."""

import select
import time
from typing import SupportsIndex


def _sleep(seconds: float | SupportsIndex) -> None:
    select.select([], [], [], float(seconds))


time.sleep = _sleep
