"""Operator actions shared by the CLI, the web console and the API."""
