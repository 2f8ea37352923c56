"""Renderers for the reference pages, JSON Schemas and man page, which ``scripts/generate`` writes."""
