"""Bounce mail with an executable attachment."""

from mtaq.client import Message


def handle(message: Message) -> None:
    if any(file.filename.lower().endswith((".exe", ".scr", ".bat")) for file in message.attachments):
        message.reject("Executables are not allowed")
