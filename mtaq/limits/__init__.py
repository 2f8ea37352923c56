"""Retry backoff and rate limiting algorithms. The current time is always an argument."""
