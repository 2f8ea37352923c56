"""Queue monitoring and queue operations."""
