"""Release or reject held mail from the console or the API; see ``mtaq.admin.held``."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from mtaq.admin.held import find_unknown_ids, release_held
from mtaq.console.auth.viewer import get_current_author, viewer
from mtaq.console.formatting import spell_count
from mtaq.console.problems import FieldError
from mtaq.console.queues.actions import require_broker
from mtaq.console.schemas.common import Chip
from mtaq.console.schemas.rules import Effect
from mtaq.console.snapshot import ConsoleState


async def release(state: ConsoleState, ids: Sequence[str], rejection: str | None, *, dry_run: bool) -> Effect:
    """Deliver the held copies that have one of *ids*, or fail them with the reason *rejection*.

    Raises:
        FieldError: The viewer can see no such copy.
    """
    require_broker(state)
    domains = viewer.get().domains
    copies = await release_held(
        state.queues.broker,
        state.settings,
        ids,
        rejection=rejection,
        is_allowed=lambda held: domains is None or held.is_in_domains(domains),
        user=get_current_author().name,
        dry_run=dry_run,
    )
    if not copies:
        raise FieldError("ids", "No such mail is held. It may have been released already.", 404)
    verb = "would be" if dry_run else "was" if len(copies) == 1 else "were"
    action = "released" if rejection is None else "rejected"
    sentences = [Chip(text=f"{spell_count(len(copies), 'held message')} {verb} {action}.")]
    if unknown_ids := find_unknown_ids(ids, copies):
        sentences.append(Chip(text=f"Not held: {', '.join(unknown_ids)}.", tone="later"))
    command = shlex.join(["mtaq", "release", *(() if rejection is None else ("--reject", rejection)), *ids])
    return Effect(sentences=sentences, command=command, done=not dry_run, ids=[held.copy_id for held in copies])
