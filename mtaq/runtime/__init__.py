"""The processes of an instance: the supervisor, its workers and their background tasks."""
