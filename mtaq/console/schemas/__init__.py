"""Response models for ``/api/v1``, which the HTML pages render too.

Summary text is generated with the data, so that pages and API clients show the same wording. ``None`` means unknown,
never zero. Times are UTC, durations are in seconds, and fractions range from 0 to 1.
"""

from mtaq.console.schemas.common import Bar, Button, Chip, Headline, Mark, Rates, ResponseModel, Tone
from mtaq.console.schemas.mail import (
    MessageList,
    MessageRow,
    TimeSpan,
    Token,
    TraceDetails,
    TraceRow,
    Transcript,
    TranscriptLine,
)
from mtaq.console.schemas.rules import (
    ChangeList,
    ChangeRow,
    Effect,
    PurgeEffect,
    ReportTable,
    RuleField,
    RuleList,
    RuleRow,
    SettingList,
    SettingRow,
    TokenRow,
)
from mtaq.console.schemas.suppressions import ImportEffect, InvalidLine, SuppressionList, SuppressionRow
from mtaq.console.schemas.traffic import (
    Alert,
    Dashboard,
    DeadLetterGroup,
    DueBucket,
    Frame,
    InstanceState,
    LimitUse,
    PipelineStage,
    QueuedMessage,
    QueueList,
    QueueMessages,
    QueueSummary,
    ReplyGroup,
    SiteDetails,
    SiteList,
    SiteRow,
    SiteSource,
    TailBatch,
)

__all__ = [
    "Alert",
    "Bar",
    "Button",
    "ChangeList",
    "ChangeRow",
    "Chip",
    "Dashboard",
    "DeadLetterGroup",
    "DueBucket",
    "Effect",
    "Frame",
    "Headline",
    "ImportEffect",
    "InstanceState",
    "InvalidLine",
    "LimitUse",
    "Mark",
    "MessageList",
    "MessageRow",
    "PipelineStage",
    "PurgeEffect",
    "QueueList",
    "QueueMessages",
    "QueueSummary",
    "QueuedMessage",
    "Rates",
    "ReplyGroup",
    "ReportTable",
    "ResponseModel",
    "RuleField",
    "RuleList",
    "RuleRow",
    "SettingList",
    "SettingRow",
    "SiteDetails",
    "SiteList",
    "SiteRow",
    "SiteSource",
    "SuppressionList",
    "SuppressionRow",
    "TailBatch",
    "TimeSpan",
    "Token",
    "TokenRow",
    "Tone",
    "TraceDetails",
    "TraceRow",
    "Transcript",
    "TranscriptLine",
]

# Former names.
DeadGroup = DeadLetterGroup
Dialogue = Transcript
DialogueLine = TranscriptLine
EntryList = RuleList
EntryRow = RuleRow
MessageStory = TraceDetails
Now = Dashboard
ReportAnswer = ReportTable
SiteAnswer = SiteDetails
StoryStep = TraceRow
