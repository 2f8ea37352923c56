"""The processes of an instance: the supervisor and its workers."""
