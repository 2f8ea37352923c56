"""API routes for resending messages and suppressing their recipients."""

from __future__ import annotations

from fastapi import APIRouter
from pydantic import BaseModel, ConfigDict, Field

from mtaq.console.answers import Effect
from mtaq.console.api.acting import DryRun
from mtaq.console.api.once import Key, OnceRoute
from mtaq.console.api.reading import Asked, Outcome
from mtaq.console.chosen import MOST_CHOSEN, Chosen

router = APIRouter(route_class=OnceRoute)


class ChosenMessages(BaseModel):
    """A selection of messages, by ID or by query."""

    model_config = ConfigDict(extra="forbid")

    ids: list[str] = Field([], max_length=MOST_CHOSEN, description="Message IDs.")
    query: str = Field("", max_length=1000, description="A search query, as for `GET messages`.")
    outcome: Outcome = Field("all", description="Restricts the query to messages with this outcome.")

    def chosen(self) -> Chosen:
        """Convert the request to a ``MessageSelection``."""
        return Chosen(self.ids, self.query, self.outcome)


class ChosenRecipients(ChosenMessages):
    """A selection of messages whose recipients will be suppressed."""

    reason: str = Field("", max_length=500, description="The reason for the suppression.")
    expires_at: str = Field("", max_length=100, description="The expiry, such as `30d`; default: never.")


@router.post("/messages/again")
async def again(console: Asked, chosen: ChosenMessages, key: Key = "", dry_run: DryRun = False) -> Effect:
    """Resend delivered or failed messages whose content was retained. Returns 409 if none can be resent."""
    return await console.mail.again(chosen.chosen(), dry_run=dry_run)


@router.post("/messages/suppress")
async def suppress(console: Asked, chosen: ChosenRecipients, key: Key = "", dry_run: DryRun = False) -> Effect:
    """Add the recipients of the selected messages to the suppression list."""
    texts = {"reason": chosen.reason, "expires_at": chosen.expires_at}
    effect, _ = await console.mail.suppress(chosen.chosen(), texts, dry_run=dry_run)
    return effect
