"""Stored state. ``catalogue`` lists every file, table and queue, and ``stores`` opens the local or shared stores."""
