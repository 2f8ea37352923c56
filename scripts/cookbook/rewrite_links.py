"""Point links to an old website at the new one."""

import re

from mtaq.client import Message

OLD_SITE = re.compile(r"https?://old\.example\.com/", re.IGNORECASE)


def handle(message: Message) -> None:
    message.html = OLD_SITE.sub("https://www.example.com/", message.html)
    message.text = OLD_SITE.sub("https://www.example.com/", message.text)
