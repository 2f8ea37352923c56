"""Outbound delivery: consume the outbox, send over SMTP, and publish the results."""
