"""Operator actions and health checks, shared by the CLI, the web console and the API."""
