"""Runtime rules, which change without a restart: throttles, pauses, suppressions, blocked networks and more."""
