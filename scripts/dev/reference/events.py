"""Render ``docs/reference/events.md`` from the event definitions."""

from __future__ import annotations

from typing import get_type_hints

from mtaq.telemetry.event_types import EVENTS, LEVEL_NAMES, Event, Fields

_HEAD = """\
# Events

The application log (`application-log`, `log-format`, `log-level`) has one line per event.
In JSON format, each line is an object with `at` (RFC 3339, UTC), `event`, `level`, `node` (the `server-id`) and any
of the event's fields that have a value. `log-format: console` shows the same data in a human-readable format.
Use `message_id` to correlate inbound events, delivery events and queued messages.
Credentials and message content are never logged.
"""


def render_events() -> str:
    """Return the reference of all events and fields."""
    events = "".join(map(_event_row, EVENTS))
    hints = get_type_hints(Fields, include_extras=True)
    fields = "".join(f"| `{name}` | {hints[name].__metadata__[0]} |\n" for name in sorted(hints))
    return (
        f"{_HEAD}\n## Event types\n\n| event | level | meaning | fields |\n|---|---|---|---|\n{events}"
        f"\n## Fields\n\n| field | meaning |\n|---|---|\n{fields}"
    )


def _event_row(event: Event) -> str:
    fields = " ".join(f"`{name}`" for name in event.fields.split())
    return f"| `{event.name}` | {LEVEL_NAMES[event.level]} | {event.description} | {fields} |\n"
