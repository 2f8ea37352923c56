"""API routes for resending messages and suppressing their recipients."""

from __future__ import annotations

from fastapi import APIRouter
from pydantic import BaseModel, ConfigDict, Field

from mtaq.console.api.actions import DryRun
from mtaq.console.api.idempotency import IdempotencyKey, IdempotentRoute
from mtaq.console.api.queries import ConsoleDep, Outcome
from mtaq.console.mail.selection import MAX_SELECTED_MESSAGES, MessageSelection
from mtaq.console.schemas import Effect

router = APIRouter(route_class=IdempotentRoute)


class ChosenMessages(BaseModel):
    """A selection of messages, by ID or by query."""

    model_config = ConfigDict(extra="forbid")

    ids: list[str] = Field([], max_length=MAX_SELECTED_MESSAGES, description="Message IDs.")
    query: str = Field("", max_length=1000, description="A search query, as for `GET messages`.")
    outcome: Outcome = Field("all", description="Restricts the query to messages with this outcome.")

    def to_selection(self) -> MessageSelection:
        """Convert the request to a ``MessageSelection``."""
        return MessageSelection(self.ids, self.query, self.outcome)


class ChosenRecipients(ChosenMessages):
    """A selection of messages whose recipients will be suppressed."""

    reason: str = Field("", max_length=500, description="The reason for the suppression.")
    expires_at: str = Field("", max_length=100, description="The expiry, such as `30d`; default: never.")


@router.post("/messages/again")
async def again(
    console: ConsoleDep, chosen: ChosenMessages, key: IdempotencyKey = "", dry_run: DryRun = False
) -> Effect:
    """Resend delivered or failed messages whose content was retained. Returns 409 if none can be resent."""
    return await console.mail.resend(chosen.to_selection(), dry_run=dry_run)


@router.post("/messages/suppress")
async def suppress(
    console: ConsoleDep, chosen: ChosenRecipients, key: IdempotencyKey = "", dry_run: DryRun = False
) -> Effect:
    """Add the recipients of the selected messages to the suppression list."""
    texts = {"reason": chosen.reason, "expires_at": chosen.expires_at}
    effect, _ = await console.mail.suppress(chosen.to_selection(), texts, dry_run=dry_run)
    return effect
