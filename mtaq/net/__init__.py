"""Networking and IPC: listeners, connections, TLS contexts and shared counters."""
