"""Counts of failed logins, on one host or across a cluster."""
