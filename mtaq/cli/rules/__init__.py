"""Commands that manage runtime rules."""
