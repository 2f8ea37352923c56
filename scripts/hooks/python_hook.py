"""An example Python hook that checks senders, recipients and attachments, to copy and adapt.

    smtp-hook: python://python_hook:Rules

The directory of this file must be in mtaq's ``PYTHONPATH``. Each worker process creates one instance of the class.
"""

from __future__ import annotations

from mtaq.hooks import Decision, Message, Recipient, Sender, accept, reject

BLOCKED = {"spam.example"}
KNOWN = {"ada@example.com", "grace@example.com"}
DANGEROUS = (".exe", ".scr", ".js")


class Rules:
    """A missing method accepts. Synchronous methods run in a thread, so they may query a database."""

    def sender(self, sender: Sender) -> bool:
        """Check MAIL FROM. Returning ``False`` rejects with ``550 5.7.1 not accepted here``."""
        return sender.envelope.rpartition("@")[2] not in BLOCKED

    async def recipient(self, recipient: Recipient) -> Decision:
        """Check each RCPT TO. An async method must never block."""
        if recipient.client.user is not None or recipient.recipient in KNOWN:
            return accept()
        return reject("no such mailbox", status="5.1.1")

    def message(self, message: Message) -> Decision | None:
        """Check the complete message before it is queued. Changes made here are kept."""
        for part in message.email().iter_attachments():
            if (part.get_filename() or "").lower().endswith(DANGEROUS):
                return reject("programs are not taken", status="5.7.0")
        message["tags"] = [*message.get("tags", []), "checked"]
        return None
