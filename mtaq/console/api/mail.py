"""API routes for finding messages and acting on them."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from fastapi import APIRouter, HTTPException, Query
from fastapi.responses import StreamingResponse
from pydantic import AwareDatetime, BaseModel, ConfigDict, Field

from mtaq.console.api.actions import DryRun
from mtaq.console.api.idempotency import IdempotencyKey, IdempotentRoute
from mtaq.console.api.queries import ConsoleDep
from mtaq.console.mail.selection import MAX_SELECTED_MESSAGES, MessageSelection
from mtaq.console.schemas.mail import CancelEffect, MessageHeaders, MessageList, ResendEffect, TraceDetails, Transcript
from mtaq.console.schemas.rules import Effect
from mtaq.model.script_decision import MAX_TEXT_CHARS

router = APIRouter(route_class=IdempotentRoute)

Outcome = Literal["all", "delivered", "waiting", "failed", "refused", "consumed", "unknown"]
SearchQuery = Annotated[str, Query(description="Search terms, such as `to:ann@example.com since:2h`.")]

_CSV_RESPONSES: dict[int | str, dict[str, Any]] = {200: {"content": {"text/csv": {"schema": {"type": "string"}}}}}


@router.get("/messages")
async def messages(
    console: ConsoleDep, query: SearchQuery = "", outcome: Outcome = "all", cursor: str | None = None
) -> MessageList:
    """Search messages and their delivery status, newest first."""
    return await console.messages(query, outcome=outcome, cursor=cursor)


@router.get("/messages.csv", response_class=StreamingResponse, responses=_CSV_RESPONSES)
async def export_messages(console: ConsoleDep, query: SearchQuery = "", outcome: Outcome = "all") -> StreamingResponse:
    """Export all results of a search as CSV."""
    return StreamingResponse(console.message_queries.export_csv(query, outcome), media_type="text/csv")


@router.get("/messages/{id:path}/attempts/{attempt}/dialogue")
async def dialogue(console: ConsoleDep, id: str, attempt: int) -> Transcript:
    """Get the SMTP transcript of one delivery attempt."""
    if (result := await console.transcript(id, attempt)) is None:
        raise HTTPException(404, f"Attempt {attempt} of message {id} was not found.")
    return result


@router.get("/messages/{id:path}/headers")
async def headers(console: ConsoleDep, id: str) -> MessageHeaders:
    """Get the headers of a queued message or dead letter. Requires the `operate` scope."""
    return await console.message_headers(id)


@router.get("/messages/{id:path}")
async def message(console: ConsoleDep, id: str) -> TraceDetails:
    """Get the status and trace of a message. A `send` or `inject` token can get only its own messages."""
    if (result := await console.message(id)) is None:
        raise HTTPException(404, f"Message {id} was not found.")
    return result


class SelectedMessages(BaseModel):
    """A selection of messages, by ID or by query."""

    model_config = ConfigDict(extra="forbid")

    ids: list[str] = Field([], max_length=MAX_SELECTED_MESSAGES, description="Message IDs.")
    query: str = Field("", max_length=1000, description="A search query, in the same syntax as for `GET messages`.")
    outcome: Outcome = Field("all", description="Restricts the query to messages with this outcome.")

    def to_selection(self) -> MessageSelection:
        """Convert the request to a ``MessageSelection``."""
        return MessageSelection(self.ids, self.query, self.outcome)


class SelectedRecipients(SelectedMessages):
    """A selection of messages whose recipients will be suppressed."""

    reason: str = Field("", max_length=500, description="The reason for the suppression.")
    expires_at: str = Field("", max_length=100, description="When it expires, such as `30d`. Default: never.")


class CancelMessages(SelectedMessages):
    """A selection of messages to cancel."""

    bounce: bool = Field(False, description="Send a bounce for each message.")
    cutoff: AwareDatetime | None = Field(None, description="From a dry run. Mail that arrived later is not cancelled.")


@router.post("/messages/cancel")
async def cancel(
    console: ConsoleDep, chosen: CancelMessages, key: IdempotencyKey = "", dry_run: DryRun = False
) -> CancelEffect:
    """Cancel queued messages and delete dead letters. Use `dry_run` to get the count first."""
    selection = chosen.to_selection()._replace(cutoff=chosen.cutoff)
    return await console.cancel(selection, bounce=chosen.bounce, dry_run=dry_run)


@router.post("/messages/again")
async def again(
    console: ConsoleDep, chosen: SelectedMessages, key: IdempotencyKey = "", dry_run: DryRun = False
) -> ResendEffect:
    """Resend delivered or failed messages whose content was retained. Returns 409 if none can be resent.

    A query skips mail that a script did not pass, or that an operator stopped; `ids` resends it.
    """
    return await console.mail.resend(chosen.to_selection(), dry_run=dry_run)


class HeldMessages(BaseModel):
    """A selection of the mail that a script holds."""

    model_config = ConfigDict(extra="forbid")

    ids: list[str] = Field(
        min_length=1, max_length=MAX_SELECTED_MESSAGES, description="Copy IDs, message IDs or transaction IDs."
    )


class RejectedMessages(HeldMessages):
    """A selection of held mail to reject."""

    reason: str = Field("", max_length=MAX_TEXT_CHARS, description="The reason, which the bounce quotes.")


@router.post("/messages/release")
async def release(
    console: ConsoleDep, chosen: HeldMessages, key: IdempotencyKey = "", dry_run: DryRun = False
) -> Effect:
    """Deliver mail that a script holds. Returns 404 if none of it is held."""
    return await console.release(chosen.ids, dry_run=dry_run)


@router.post("/messages/reject")
async def reject(
    console: ConsoleDep, chosen: RejectedMessages, key: IdempotencyKey = "", dry_run: DryRun = False
) -> Effect:
    """Fail mail that a script holds. Returns 404 if none of it is held."""
    return await console.release(chosen.ids, chosen.reason, dry_run=dry_run)


@router.post("/messages/suppress")
async def suppress(
    console: ConsoleDep, chosen: SelectedRecipients, key: IdempotencyKey = "", dry_run: DryRun = False
) -> Effect:
    """Add the recipients of the selected messages to the suppression list."""
    texts = {"reason": chosen.reason, "expires_at": chosen.expires_at}
    effect, _ = await console.mail.suppress(chosen.to_selection(), texts, dry_run=dry_run)
    return effect
