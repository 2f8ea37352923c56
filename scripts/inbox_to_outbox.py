#!/usr/bin/env python3
"""Run ``mtaq.examples.inbox_to_outbox``, which contains the source code."""

from mtaq.examples.inbox_to_outbox import main

if __name__ == "__main__":
    main()
