"""Encrypt custom properties for the history, so that unverified reports can carry them. They may be secret."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Mapping
from typing import Any

from mtaq.feedback.records import select_custom_properties
from mtaq.feedback.tokens import Tokens
from mtaq.limits.deadlines import scale_deadline
from mtaq.model.errors import MtaqError
from mtaq.rules.feedback_store import FeedbackStore

#: Larger properties would crowd other mail out of the history.
MAX_SEALED_BYTES = 2048
LOAD_TIMEOUT_S, RETRY_INTERVAL_S = 3.0, 60.0


class PropertySealer:
    """Uses the feedback secret even if feedback is off, so it loads the secret only when needed. Methods may block."""

    def __init__(self, database_address: str) -> None:
        self._address = database_address
        self._tokens: Tokens | None = None
        self._lock = threading.Lock()
        self._retry_at = 0.0

    def seal(self, properties: Mapping[str, Any]) -> str | None:
        """Return a message's encrypted custom properties; ``None`` if it has none or the secret is unavailable."""
        custom = select_custom_properties(properties, MAX_SEALED_BYTES)
        return tokens.encrypt("properties", custom) if custom and (tokens := self._load_tokens()) else None

    def unseal(self, text: str | None) -> dict[str, Any]:
        """Reverse ``seal``; the result is empty if that is not possible."""
        return (tokens.decrypt("properties", text) or {}) if text and (tokens := self._load_tokens()) else {}

    def _load_tokens(self) -> Tokens | None:
        def load() -> None:
            with contextlib.suppress(MtaqError), contextlib.closing(FeedbackStore(self._address)) as store:
                self._tokens = Tokens(store.load_secret())

        with self._lock:
            if self._tokens is None and time.monotonic() >= self._retry_at:
                self._retry_at = time.monotonic() + RETRY_INTERVAL_S
                thread = threading.Thread(target=load, name="state", daemon=True)
                thread.start()
                thread.join(scale_deadline(LOAD_TIMEOUT_S))  # a hung database must not stop the history
        return self._tokens
