"""Log MAIL and RCPT commands rejected for syntax errors, so that operators can trace the mail.

Other malformed commands are not logged because they may contain a password.
"""

from __future__ import annotations

from collections.abc import Sequence

from mtaq.model.message import ConnectionFacts
from mtaq.model.reply import Reply
from mtaq.smtp.client_reply import clean
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.vocabulary import MESSAGE_REFUSED

_LONGEST = 300


def tell_malformed(
    refused: Sequence[tuple[bytes, Reply]], session_id: str, facts: ConnectionFacts, events: EventLog
) -> None:
    """Log each rejected command with its reply."""
    for command, reply in refused:
        path = clean(command[:_LONGEST].partition(b":")[2]).strip("<> ")
        is_sender = command[:1] in b"Mm"
        events.write(
            MESSAGE_REFUSED,
            session_id=session_id,
            peer_ip=facts.remote_ip,
            helo=facts.helo,
            user=facts.user,
            reverse_path=path if is_sender else None,
            forward_path=None if is_sender else path,
            reply_code=reply.code,
            enhanced_code=reply.status,
            reason=reply.text,
        )
