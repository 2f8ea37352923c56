"""Event loops for the SMTP server tests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

import pytest
import uvloop

#: Tests that use raw sockets, where the two loops differ most.
ON_BOTH_LOOPS = {"test_listener.py", "test_proxy.py"}


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]] | None:
    """Run raw socket tests on both asyncio and uvloop, in real time."""
    both = {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}
    return both if item.path.name in ON_BOTH_LOOPS else None
