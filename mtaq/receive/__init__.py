"""Inbound mail: accept messages over SMTP or from the spool directory and publish them to the inbox."""
