"""One scale factor for the short internal deadlines after which mtaq carries on without a result.

The test suite lengthens them, so that a frozen or starved process does not change a test's outcome.
"""

from __future__ import annotations

import os

#: Only for tests. The underscore keeps it apart from the ``MTAQ_`` variables, which are configuration.
SCALE_VARIABLE = "_MTAQ_DEADLINE_SCALE"


def scale_deadline(timeout_s: float) -> float:
    """Return *timeout_s* multiplied by the scale factor, which is 1 by default."""
    return timeout_s * float(os.environ.get(SCALE_VARIABLE) or 1)
