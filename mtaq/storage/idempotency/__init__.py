"""The idempotency keys of messages, on one host or across a cluster."""
