"""Retry backoff, rate limiting and eviction algorithms. The current time is always an argument."""
