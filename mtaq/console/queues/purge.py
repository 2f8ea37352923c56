"""Delete old messages from the queues that only collect mail."""

from __future__ import annotations

import shlex

from mtaq.admin.purge import OlderThan, purge_queue
from mtaq.broker.requeue import QueuedMail
from mtaq.config import Settings
from mtaq.console.auth.viewer import get_current_author, viewer
from mtaq.console.formatting import spell_count
from mtaq.console.problems import FieldError
from mtaq.console.queues.actions import require_broker
from mtaq.console.schemas.common import Chip
from mtaq.console.schemas.rules import PurgeEffect
from mtaq.console.snapshot import ConsoleState
from mtaq.model.queue_message import ScannedMessage
from mtaq.model.times import utc_now


def is_purgeable(settings: Settings, name: str) -> bool:
    """Return whether a queue only collects mail, so that nothing in it is waiting to be delivered."""
    queues = settings.queues
    results = (queues.rabbitmq_results, queues.rabbitmq_success, queues.rabbitmq_failure, queues.rabbitmq_retry)
    has_live_mail = name in (queues.rabbitmq_outbox, queues.rabbitmq_inbox, queues.rabbitmq_local)
    return not has_live_mail and name in (
        queues.rabbitmq_dead,
        queues.rabbitmq_refused,
        queues.rabbitmq_reports,
        queues.rabbitmq_feedback,
        *results,
    )


async def purge(state: ConsoleState, name: str, older_than: str, *, dry_run: bool) -> PurgeEffect:
    """Delete the messages in a queue that are older than an age or a time, or count them.

    Raises:
        FieldError: The viewer may not purge, the queue is not one that only collects mail, or the age is invalid.
        BrokerError: The queue cannot be read.
    """
    if "operate" not in viewer.get().scopes:  # the page's preview is a GET request, but scans the whole queue
        raise FieldError("", "Purging requires the operate role or scope.", 403)
    if not is_purgeable(state.settings, name):
        raise FieldError("queue", "Only the queues for dead letters, refused mail, reports and results can be purged.")
    try:
        is_old, selected_count = OlderThan(older_than, utc_now()), 0
    except ValueError as error:
        raise FieldError("older_than", error) from error
    require_broker(state)

    def select(message: ScannedMessage) -> bool:
        nonlocal selected_count
        is_selected = is_old(QueuedMail(message))
        selected_count += is_selected
        return is_selected

    user = get_current_author().name
    counts = await purge_queue(state.queues.broker, state.settings, name, select, user=user, dry_run=dry_run)
    count = selected_count if dry_run else counts.moved
    verb = "will be" if dry_run else "was" if count == 1 else "were"
    sentences = [Chip(text=f"{spell_count(count, 'message')} {verb} permanently deleted from {name}.")]
    if is_old.undated_count:
        text = f"{spell_count(is_old.undated_count, 'message has', 'messages have')} no known age and will stay."
        sentences.append(Chip(text=text, tone="later"))
    command = shlex.join(["mtaq", "queue", "purge", name, "--older-than", older_than])
    return PurgeEffect(
        sentences=sentences, command=command, done=not dry_run, ids=[], count=count, cutoff=is_old.cutoff
    )
