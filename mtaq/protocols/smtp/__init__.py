"""Sans-I/O SMTP client and server (RFC 5321)."""
