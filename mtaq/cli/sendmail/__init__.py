"""``mtaq send``, the sendmail-compatible submission command."""
