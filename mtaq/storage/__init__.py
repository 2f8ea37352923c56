"""Stored state. ``catalogue`` lists every file, table and queue, and ``schema/`` has the SQL for the tables."""
