#!/usr/bin/env python3
"""Run ``mtaq.examples.inbox_to_maildir``, which contains the source code."""

from mtaq.examples.inbox_to_maildir import main

if __name__ == "__main__":
    main()
