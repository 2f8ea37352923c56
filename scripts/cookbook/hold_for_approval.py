"""Hold confidential mail to other domains until an operator runs `mtaq release`."""

from mtaq.client import Message


def handle(message: Message) -> None:
    is_leaving = not message.recipient.lower().endswith("@example.com")
    if is_leaving and "confidential" in (message.subject + message.text).lower():
        message.hold("Confidential mail to another domain")
