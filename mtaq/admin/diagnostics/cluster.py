"""Check that all processes on our queues use the same rule database and message store."""

from __future__ import annotations

from collections.abc import AsyncIterator

from mtaq.admin.diagnostics.finding import ERROR, OK, WARNING, Finding
from mtaq.config import Settings
from mtaq.model.errors import BrokerError
from mtaq.rules.peers import describe_self, find_peers

_MISMATCH_CONSEQUENCES = {
    "database-address": "rule database, so rules and DKIM keys apply to only some of the mail",
    "storage-address": "message store, so large messages may be deferred until they expire",
}


async def check_peers(settings: Settings) -> AsyncIterator[Finding]:
    """Compare this configuration with what the running processes announce."""
    try:
        announced_peers = await find_peers(settings)
    except (BrokerError, TimeoutError):
        return  # the broker check reports this
    if not announced_peers:
        return
    own_info = await describe_self(settings, "doctor")
    peers = sorted(filter(own_info.shares_queues, announced_peers))
    mismatches = [(peer, key) for peer in peers for key in own_info.mismatched_keys(peer)]
    for peer, key in mismatches:
        text = f"{peer.role} on {peer.node} uses the same queues but a different {_MISMATCH_CONSEQUENCES[key]}"
        yield Finding(ERROR, text, f"use the same {key} everywhere; in containers, mount the same volume")
    if mismatches or not peers:
        return
    if all(peer.is_complete for peer in (own_info, *peers)):
        yield Finding(OK, "all running processes share one rule database and message store")
    else:
        yield Finding(WARNING, "cannot compare the rule databases and message stores, because one is not accessible")
