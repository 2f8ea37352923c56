"""End the loop in which a script reports a failure by mail, that notice fails too, and the script reports that.

Mail that is sent while handling a failure is numbered, counting on from the mail that failed. The first notices always
get their results, and so does a short chain, such as one of fallback addresses. A bounce inherits the number,
because it may fail too.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Any

from mtaq.client.message import Message
from mtaq.model.script_decision import NOTICE_PROPERTY

MAX_NOTICES = 4

_log = logging.getLogger("mtaq.client")


def number_notices(cause: Message, new_mail: Iterable[dict[str, Any]]) -> None:
    """Mark *new_mail* as notices if *cause* reports a failure, and turn off the failure results of the last ones."""
    results = cause._json.get("results")
    if not (isinstance(results, list) and results and isinstance(results[-1], dict)):
        return
    if results[-1].get("result") == "accepted":
        return
    earlier_count = value if isinstance(value := cause._json.get(NOTICE_PROPERTY), int) else 0
    for properties in new_mail:
        cause._notice_count += 1
        number = properties[NOTICE_PROPERTY] = earlier_count + cause._notice_count
        if earlier_count and number >= MAX_NOTICES and isinstance(queues := properties.get("queues") or {}, dict):
            properties["queues"] = queues | dict.fromkeys(("results", "failure", "retry", "dsn"))
            _log.warning(
                "mail about failures keeps failing; to end the loop, the mail to %s gets no result or bounce",
                properties["recipient"],
            )
