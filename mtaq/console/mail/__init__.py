"""Message search, traces and bulk actions."""
