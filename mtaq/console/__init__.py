"""The web console and REST API, which run in their own process. Mail workers never import this package."""
