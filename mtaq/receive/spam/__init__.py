"""Clients for the SpamAssassin (spamd) and Rspamd spam filters."""
