"""The delivery options that a reload replaces."""

from __future__ import annotations

from dataclasses import dataclass

from mtaq.config import DeliverOptions


@dataclass(slots=True)
class LiveOptions:
    """The one holder of the options, shared by all stages of delivery. ``current`` may change at any ``await``."""

    current: DeliverOptions
