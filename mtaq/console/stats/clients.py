"""Connected and recently rejected SMTP clients."""

from __future__ import annotations

import time
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from mtaq.console.formatting import spell_count
from mtaq.console.schemas.clients import ClientList, OpenSession, RejectedClient
from mtaq.console.schemas.common import Headline
from mtaq.console.snapshot import ConsoleState
from mtaq.model.times import utc_now
from mtaq.rules.types.block import Block, BlockList
from mtaq.runtime.ipc.control_socket import send_control_request
from mtaq.runtime.ipc.run_directory import find_supervisors

#: Maximum rows in each list.
MAX_ROWS = 200


async def list_clients(state: ConsoleState) -> ClientList:
    """Return the open sessions and the clients rejected in the last hour."""
    sessions = await _fetch_sessions(Path(state.settings.process.run_directory))
    rejections = state.traffic.rejections.recent(int(time.time()))
    blocks = BlockList(rule for rule in state.rules.get("blocks", ()) if isinstance(rule, Block))
    rejection_count = sum(rejection.count for rejection in rejections)
    if sessions is None:
        text = "The relay is not responding, so its clients cannot be listed."
    else:
        text = f"{spell_count(len(sessions), 'client is', 'clients are')} connected."
    detail = (
        f"{spell_count(rejection_count, 'session was', 'sessions were')} rejected in the last hour."
        if rejection_count
        else ""
    )
    return ClientList(
        headline=Headline(text=text, more=detail),
        sessions=None if sessions is None else sessions[:MAX_ROWS],
        sessions_total=None if sessions is None else len(sessions),
        refused=[
            RejectedClient(
                client=rejection.client, reason=rejection.reason, times=rejection.count,
                last_at=datetime.fromtimestamp(rejection.last_at, UTC), block=_find_block_id(blocks, rejection.client),
            )
            for rejection in rejections[:MAX_ROWS]
        ],
        refused_total=len(rejections),
    )  # fmt: skip


def _find_block_id(blocks: BlockList, client: str) -> str | None:
    block = blocks.find(client, utc_now()) if client else None
    return None if block is None else block.id


async def _fetch_sessions(directory: Path) -> list[OpenSession] | None:
    rows: list[dict[str, Any]] | None = None
    try:
        receivers = [supervisor for supervisor in find_supervisors(directory) if supervisor.command != "deliver"]
    except PermissionError:
        return None
    for supervisor in receivers:
        try:
            response = await send_control_request(supervisor.socket, show="connections")
        except OSError:
            continue
        rows = [*(rows or ()), *response.get("rows", ())]
    return None if rows is None else _parse_inbound_sessions(rows)


def _parse_inbound_sessions(rows: Sequence[dict[str, Any]]) -> list[OpenSession]:
    now = time.time()
    sessions = [
        OpenSession(
            client=row["remote"], helo=row["host"] or "", since=datetime.fromtimestamp(now - row["seconds"], UTC),
            messages=row["messages"], state=row["state"], tls=row["tls"],
        )
        for row in rows
        if row["direction"] == "in"
    ]  # fmt: skip
    return sorted(sessions, key=lambda session: (-session.messages, session.since))
