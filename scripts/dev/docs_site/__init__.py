"""The documentation site that ``./scripts/docs`` builds with Zensical. Start reading at ``build``."""
