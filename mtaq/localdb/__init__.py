"""Durable state on one host: the journal, claims, idempotency keys, quotas and their SQLite helpers."""
