"""Authentication and authorization for the console and API."""
