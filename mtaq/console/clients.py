"""Connected and recently rejected SMTP clients."""

from __future__ import annotations

import time
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from mtaq.console.answers import Headline
from mtaq.console.answers.clients import ClientList, OpenSession, RefusedClient
from mtaq.console.known import Known
from mtaq.console.words import begin
from mtaq.model.times import utc_now
from mtaq.net.control_socket import ask
from mtaq.net.run_directory import find_supervisors
from mtaq.state.kinds.block import Block, BlockList

#: Maximum rows in each list.
MOST = 200


async def list_clients(known: Known) -> ClientList:
    """Return the open sessions and the clients rejected in the last hour."""
    sessions = await _sessions(Path(known.settings.process.run_directory))
    refused = known.traffic.refusals.since(int(time.time()))
    blocks = BlockList(entry for entry in known.entries.get("blocks", ()) if isinstance(entry, Block))
    times = sum(each.number for each in refused)
    if sessions is None:
        text = "The relay is not responding, so connected clients are unknown."
    else:
        text = f"{begin(len(sessions), 'client is', 'clients are')} connected."
    more = f"{begin(times, 'session was', 'sessions were')} rejected in the last hour." if times else ""
    return ClientList(
        headline=Headline(text=text, more=more),
        sessions=None if sessions is None else sessions[:MOST],
        sessions_total=None if sessions is None else len(sessions),
        refused=[
            RefusedClient(
                client=each.client, reason=each.reason, times=each.number,
                last_at=datetime.fromtimestamp(each.last_at, UTC), block=_block(blocks, each.client),
            )
            for each in refused[:MOST]
        ],
        refused_total=len(refused),
    )  # fmt: skip


def _block(blocks: BlockList, client: str) -> str | None:
    found = blocks.find(client, utc_now()) if client else None
    return None if found is None else found.id


async def _sessions(folder: Path) -> list[OpenSession] | None:
    rows: list[dict[str, Any]] | None = None
    try:
        receivers = [supervisor for supervisor in find_supervisors(folder) if supervisor.command != "deliver"]
    except PermissionError:
        return None
    for supervisor in receivers:
        try:
            answer = await ask(supervisor.socket, show="connections")
        except OSError:
            continue
        rows = [*(rows or ()), *answer.get("rows", ())]
    return None if rows is None else _open(rows)


def _open(rows: Sequence[dict[str, Any]]) -> list[OpenSession]:
    now = time.time()
    found = [
        OpenSession(
            client=row["remote"], helo=row["host"] or "", since=datetime.fromtimestamp(now - row["seconds"], UTC),
            messages=row["messages"], state=row["state"], tls=row["tls"],
        )
        for row in rows
        if row["direction"] == "in"
    ]  # fmt: skip
    return sorted(found, key=lambda each: (-each.messages, each.since))
