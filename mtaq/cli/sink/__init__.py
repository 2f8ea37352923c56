"""``mtaq sink``: a test SMTP server with fault injection. The relay itself does not use this package."""
