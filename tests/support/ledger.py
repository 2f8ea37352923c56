"""A receiving server, and a ledger of what should reach it, for the random sequences of the conservation test."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

#: How many copies each action of ``sequence_script.py`` sends, by the prefix that it gives to the recipient.
_COPIES = {
    "fan-out": {"0.": 1, "1.": 1, "2.": 1},
    "chain": {"0.": 1, "1.": 1},
    "notice": {"": 2},
    "bcc": {"": 1, "bcc.": 1},
}


class ReceivingServer:
    """An aiosmtpd handler. The word before the ``@`` says how it treats a recipient while ``faults`` has that word.

    Attributes:
        arrivals: The number of accepted messages for each recipient.
    """

    def __init__(self) -> None:
        self.faults: set[str] = set()
        self.arrivals: Counter[str] = Counter()

    def get_fault(self, recipient: str) -> str:
        """Return the fault that currently applies to *recipient*, or an empty string."""
        behaviour = recipient.partition("@")[0].rpartition("-")[2]
        return behaviour if behaviour in self.faults else ""

    async def handle_RCPT(self, server: Any, session: Any, envelope: Any, address: str, options: Any) -> str:
        """Defer, reject or accept a recipient."""
        reply = {"defer": "451 4.2.2 mailbox full", "reject": "550 5.1.1 no such user"}.get(self.get_fault(address))
        if reply is None:
            envelope.rcpt_tos.append(address)
        return reply or "250 2.1.5 OK"

    async def handle_DATA(self, server: Any, session: Any, envelope: Any) -> str:
        """Accept a message, slowly if a recipient asks for that."""
        if any(self.get_fault(recipient) == "slow" for recipient in envelope.rcpt_tos):
            await asyncio.sleep(0.7)
        self.arrivals.update(envelope.rcpt_tos)
        return "250 2.0.0 OK"


@dataclass
class Submission:
    """One message that mtaq accepted.

    Attributes:
        action: What the script does with it; empty if it went straight to the outbox.
        message_id: Empty if it has none.
        copies: The number of copies for each final recipient, including those that ``resend`` reported.
        cancelled: The result that ``cancel`` reported for each copy ID.
    """

    recipient: str
    entry: str
    action: str
    message_id: str = ""
    copies: Counter[str] = field(default_factory=Counter)
    cancelled: dict[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        for prefix, count in _COPIES.get(self.action, {"": 1}).items():
            self.copies[prefix + self.recipient] = count
