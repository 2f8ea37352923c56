"""Sender permissions for API tokens: templates and refunds."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import orjson
import pytest

from mtaq.admin.inject import Injection, prepare_injection
from mtaq.config import load
from mtaq.console.auth.sender_permissions import enforce_sender_permissions
from mtaq.console.auth.viewer import Viewer, viewer
from mtaq.console.problems import FieldError
from mtaq.deliver.intake import build_transaction, parse_envelope
from mtaq.model.errors import BrokerUnavailable
from mtaq.model.outbox import decode_outbox
from mtaq.protocols.mailauth.from_field import find_author_addresses
from mtaq.rules.types.sender import SenderPermission
from mtaq.storage.quotas.local import QuotaStore
from mtaq.templating.render import render_message
from tests.support.rules import START

SETTINGS = load(path="/dev/null", environ={}, overrides=[])
RULE = SenderPermission(token="shop", allowed_senders=("ada@example.com",), per_day=1, created_at=START)


@contextlib.asynccontextmanager
async def checked(directory: Path, author: str = "ada@example.com") -> AsyncIterator[Injection]:
    """Check a templated message for the token."""
    viewer.set(Viewer("shop", is_api_client=True))
    message = {"recipient": "to@example.net", "mime": {"from": author, "text": "x"}, "data": {"unused": 1}}
    injection = prepare_injection(orjson.dumps(message), SETTINGS)
    state = SimpleNamespace(settings=SETTINGS, rules={"sender_permissions": [RULE]}, quotas=QuotaStore(directory))
    try:
        async with enforce_sender_permissions(state, injection, dry_run=False) as result:
            yield result
    finally:
        await state.quotas.close()


async def test_templated_from_header_cannot_change_after_sender_permission_check(tmp_path: Path) -> None:
    """Templates are rendered again at delivery, when the time is different."""
    async with checked(tmp_path, "{if $smarty.now > 30000000000}boss{else}ada{/if}@example.com") as injection:
        message = render_message(decode_outbox(injection.queue_message.body), now=datetime(3000, 1, 1, tzinfo=UTC))
    assert b"boss@" in message.content
    sent = build_transaction(message, *parse_envelope(message, SETTINGS.deliver)).content
    assert find_author_addresses(sent) == [("ada", "example.com")]


async def test_failed_publish_refunds_quota(tmp_path: Path) -> None:
    with pytest.raises(BrokerUnavailable):
        async with checked(tmp_path):
            raise BrokerUnavailable("down")
    async with checked(tmp_path):
        pass
    with pytest.raises(FieldError) as rejection:
        async with checked(tmp_path):
            pass
    assert rejection.value.status == 429
