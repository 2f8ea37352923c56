"""Add a disclaimer to the plain text and the HTML of every message."""

from mtaq.client import Message


def handle(message: Message) -> None:
    message.append("Confidential. © Example Ltd", html="<p><i>Confidential.</i> © Example Ltd</p>")
