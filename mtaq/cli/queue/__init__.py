"""Commands that inspect and change the queues."""
