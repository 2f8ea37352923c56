"""API requests that have an ``Idempotency-Key``, on one host or across a cluster."""
