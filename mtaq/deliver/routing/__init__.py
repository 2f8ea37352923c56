"""Routing: choose the destination host and the source IP of a delivery attempt."""
