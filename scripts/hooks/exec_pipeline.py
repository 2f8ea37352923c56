#!/usr/bin/env python3
"""An example pipeline step as a standalone program, to copy and adapt. It needs only the standard library.

smtp-pipeline: exec:///usr/local/lib/mtaq/exec_pipeline.py
"""

from __future__ import annotations

import json
import sys

DROP = 99


def main() -> int:
    """Drop mail from noreply senders, and set the ``order`` property of all other mail."""
    message = json.load(sys.stdin)
    if message["envelope"].startswith("noreply-"):
        return DROP
    # Print only the changes, so that the content, which may be large, need not be written back.
    json.dump({"changes": {"order": len(message["recipients"])}}, sys.stdout)
    return 0


if __name__ == "__main__":
    sys.exit(main())
