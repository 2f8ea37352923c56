"""The message store: content too large for the queues, kept in a directory or an object storage bucket.

``MessageStore`` is the entry point. Messages refer to their content by a ``StoredKey``.
"""
