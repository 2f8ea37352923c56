"""Deliver one copy of each mail to a test mailbox, and none to the real recipients."""

from mtaq.client import Message


def handle(message: Message) -> None:
    if message.is_first:
        message.recipient = "qa@example.com"
    else:
        message.discard("Staging: one copy goes to qa@example.com")
