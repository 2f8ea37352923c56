"""Rule editing, the suppression list and the audit log."""
