"""Diagnostic commands: ``doctor`` and the ``check-*`` family."""
