"""Send one blind copy of each invoice to an archive, however many recipients it has."""

from mtaq.client import Message


def handle(message: Message) -> None:
    if message.is_first and "invoice" in message.subject.lower():
        message.bcc("archive@example.com")
