"""Check that outbound mail can reach remote MX hosts."""

from __future__ import annotations

from collections.abc import AsyncIterator

from mtaq.admin.diagnostics.finding import OK, WARNING, Finding
from mtaq.admin.diagnostics.health.recent_mail import RecentMail
from mtaq.config import Settings

#: Attempts that end in these states never tried to connect.
_LOCAL_STATES = ("", "process", "suppression", "storage", "rewrite", "dns")


async def check_outbound(settings: Settings, recent_mail: RecentMail) -> AsyncIterator[Finding]:
    """Report how many recent delivery attempts reached an MX host, unless a smarthost or a test server is used.

    Failed attempts are reported by the health assessment.
    """
    states = [attempt.state for attempt in recent_mail.attempts if attempt.state not in _LOCAL_STATES]
    connected_count = sum(state not in ("bind", "connect") for state in states)
    delivers_directly = settings.deliver.smarthost is None and settings.deliver.smtp_sink_address is None
    if delivers_directly and not states:
        yield Finding(OK, "no recent delivery attempts, so outbound connectivity was not checked")
    elif delivers_directly:
        text = f"{connected_count} of the last {len(states)} delivery attempts reached an MX host"
        yield Finding(OK if connected_count else WARNING, text)
    if not settings.log.history_size:
        yield Finding(WARNING, "the message history is disabled, so stuck mail cannot be diagnosed", "set history-size")
