"""Logging, message history, metrics and tracing."""
