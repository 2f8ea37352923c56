"""Outbound TLS: security levels, DANE, MTA-STS and TLS reporting."""
