"""The entry point for ``python -m mtaq``, which is equivalent to the ``mtaq`` command."""

import sys

from mtaq.cli.main import main

if __name__ == "__main__":
    sys.exit(main())
