"""Renderers for the reference pages, JSON Schemas and man page, which ``scripts/dev/generate`` writes."""
