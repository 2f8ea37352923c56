"""``smtp-pipeline``: steps that run in order on an accepted message before it is queued."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from mtaq.hooks.call import HookRunner
from mtaq.model.decision import Decision, accept


class Pipeline:
    """The ``smtp-pipeline`` of one SMTP port. Each step receives the previous step's output."""

    def __init__(self, steps: Sequence[HookRunner]) -> None:
        self._steps = steps
        self.needs_body = any(step.backend.needs_body for step in steps)

    async def run(self, message: dict[str, Any]) -> Decision:
        """Run all steps on *message* (inbox JSON with ``recipients``), without modifying it.

        Returns:
            The first drop or defer decision; otherwise an accept, with the new message if it changed.
        """
        current_message = message
        for step in self._steps:
            decision = await step("pipeline", current_message)
            if decision.action != "accept":
                return decision
            if decision.message is not None:
                current_message = decision.message
        return accept(None if current_message is message else current_message)
