"""Log MAIL and RCPT commands rejected for syntax errors, so that operators can trace the mail.

Other malformed commands are not logged because they may contain a password.
"""

from __future__ import annotations

from collections.abc import Sequence

from mtaq.model.message import ConnectionInfo
from mtaq.model.reply import Reply
from mtaq.protocols.smtp.client_reply import sanitize_text
from mtaq.telemetry.event_types import MESSAGE_REFUSED
from mtaq.telemetry.events import EventLog

_MAX_COMMAND_BYTES = 300


def log_malformed_commands(
    rejected_commands: Sequence[tuple[bytes, Reply]], session_id: str, connection: ConnectionInfo, events: EventLog
) -> None:
    """Log each rejected command with its reply."""
    for command, reply in rejected_commands:
        address = sanitize_text(command[:_MAX_COMMAND_BYTES].partition(b":")[2]).strip("<> ")
        is_sender = command[:1] in b"Mm"
        events.write(
            MESSAGE_REFUSED,
            session_id=session_id,
            peer_ip=connection.remote_ip,
            helo=connection.helo,
            user=connection.user,
            reverse_path=address if is_sender else None,
            forward_path=None if is_sender else address,
            reply_code=reply.code,
            enhanced_code=reply.status,
            reason=reply.text,
        )
