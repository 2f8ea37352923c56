"""Recipient counts for sender quotas, on one host or across a cluster."""
