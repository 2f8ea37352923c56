"""A caching DNS stub resolver."""
