"""Byte-level parsing and editing of message headers and MIME bodies."""
