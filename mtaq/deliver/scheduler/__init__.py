"""The scheduler: ready queues, connection pools and rate limits."""
