"""Render ``docs/develop/amqp-headers.md`` from the table of AMQP headers."""

from __future__ import annotations

from collections.abc import Iterable

from mtaq.model.amqp_headers import HEADERS, TRANSITIONS

_HEAD = """\
# AMQP headers

mtaq keeps a message's queue state in AMQP headers, so that it can republish the body unchanged.
This page is generated from `mtaq/model/amqp_headers.py`, which all code uses to read, write and copy them.
Scripts can rely only on the headers in the [message reference](../reference/message-json.md#amqp-properties).

To add a header, add it to that module with the transitions that it must survive, and run `scripts/dev/generate`.
During a rolling upgrade, the older release treats it as a publisher's own header.
`tests/unit/model/test_recorded_messages.py` replays messages that earlier releases queued.
"""

_TAIL = """
A transition may also set headers of its own: most that republish a message set `redelivered`, for example.
Resending a result or an archived copy creates a new message without any of the old headers.
RabbitMQ's own headers, such as `x-death` and `x-delivery-count`, survive nothing.
A publisher's headers that are not strings, integers or booleans survive only a scan, a requeue and an import.
"""


def render_amqp_headers() -> str:
    """Return the page with the headers, the transitions, and which headers survive each."""
    headers = [(f"`{header.name}`", header.type_name, header.meaning) for header in HEADERS.values()]
    transitions = [(transition.name, transition.meaning) for transition in TRANSITIONS]
    columns = ("header", *(transition.name for transition in TRANSITIONS))
    survivors = [
        (f"`{header.name}`", *("✓" * (transition in header.survives) for transition in TRANSITIONS))
        for header in HEADERS.values()
    ]
    survivors.append(("a publisher's own", *("✓" * transition.keeps_foreign for transition in TRANSITIONS)))
    return (
        f"{_HEAD}\n## Headers\n\n{_render_table(('header', 'type', 'meaning'), headers)}"
        f"\n## Transitions\n\n{_render_table(('transition', 'meaning'), transitions)}"
        f"\n## Which headers survive\n\n{_render_table(columns, survivors)}{_TAIL}"
    )


def _render_table(columns: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    return "".join(f"| {' | '.join(row)} |\n" for row in (columns, ("---",) * len(columns), *rows))
