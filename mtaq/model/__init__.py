"""Immutable domain types shared by all layers. No I/O."""
