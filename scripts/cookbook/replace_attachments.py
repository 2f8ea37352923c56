"""Replace each attached archive with a note."""

from mtaq.client import Message


def handle(message: Message) -> None:
    for file in message.attachments:
        if file.filename.lower().endswith((".zip", ".rar", ".7z")):
            file.remove(note=f"The attachment {file.filename} was removed.")
