"""Networking: listeners, connections, TLS contexts and HTTP."""
