"""Mark the subject of mail that comes from outside example.com."""

from mtaq.client import Message


def handle(message: Message) -> None:
    is_trusted = message.get("connection", {}).get("trusted", True)
    is_internal = is_trusted and message.envelope.lower().endswith("@example.com")
    if not is_internal and "[EXTERNAL]" not in message.subject:
        message.subject = "[EXTERNAL] " + message.subject
