"""Backoff and rate algorithms, and the counters and connection slots that an instance's processes share."""
