"""Consumer scripts to run as they are (``python -m mtaq.examples.inbox_to_outbox``), or to copy and adapt.

Expected errors, such as a wrong address or a missing file, make a script exit with a one-line message instead of a
traceback.
"""

import sqlite3
import sys
from types import TracebackType

from mtaq.model.errors import MtaqError


def _print_error(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
    if isinstance(error, OSError) and error.filename:
        print(f"{error.filename}: {error.strerror}", file=sys.stderr)
    elif isinstance(error, MtaqError | sqlite3.DatabaseError):
        print(error, file=sys.stderr)
    else:
        sys.__excepthook__(kind, error, traceback)


# An application that imports an example keeps its own hook. While ``python -m`` imports this package, argv[0] is "-m".
if sys.argv[:1] == ["-m"]:
    sys.excepthook = _print_error
