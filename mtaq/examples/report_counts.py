"""Extract per-domain message counts from a report, for ``reports_summary``."""

import hashlib
from collections.abc import Iterator
from typing import Any

from mtaq.client import Message

CHARTS = BOUNCES, DMARC = "Notices about mail to", "DMARC reports about mail from"


def counts(report: dict[str, Any]) -> Iterator[tuple[str, str, int, int, int]]:
    """Yield tuples of the chart name, the domain, and the numbers of passed, failed and delayed messages."""
    for recipient_status in report.get("recipients", []) if report["type"] == "dsn" else []:
        address, action = (
            recipient_status.get("final-recipient") or report.get("verp", ""),
            recipient_status.get("action"),
        )
        yield BOUNCES, address.rpartition("@")[2].lower(), 0, int(action == "failed"), int(action == "delayed")
    for record in report["feedback"].get("record", []) if report["type"] == "dmarc" else []:
        evaluation, count = record["row"]["policy_evaluated"], min(int(record["row"]["count"]), 10**9)
        passed_count = count if "pass" in (evaluation.get("dkim"), evaluation.get("spf")) else 0
        yield DMARC, record["identifiers"]["header_from"].lower(), passed_count, count - passed_count, 0


def rows(message: Message) -> list[tuple[object, ...]]:
    """Return a report's counts as database rows, or an empty list if the report is malformed."""
    identity = hashlib.sha256(message.consumed.body).digest()
    try:
        return [(identity, index, *count_row) for index, count_row in enumerate(counts(message["report"]))]
    except (KeyError, TypeError, ValueError, AttributeError):
        return []
