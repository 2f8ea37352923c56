"""Delayed mail: decide when a message is due, park it, and requeue it early."""
