"""Durable SQLite files that the processes of one host share, with group commit and file locks."""
