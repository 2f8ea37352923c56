"""The command line that the console shows for an action reaches the shell intact."""

from __future__ import annotations

import shlex

import pytest

from mtaq.console.queues.actions import flush, requeue
from tests.unit.console.mail.test_cancel import relay  # noqa: F401


@pytest.mark.parametrize("text", ["KeyError: 'order'", "<a b>; $(id)"])
async def test_equivalent_command_arguments_are_shell_quoted(relay, text):  # noqa: F811
    effect = await requeue(relay.state, text, 5, dry_run=True)
    assert shlex.split(effect.command) == ["mtaq", "requeue", "--match", f"reason={text}", "--limit", "5"]
    effect = await flush(relay.state, site="", ids=[text], dry_run=True)
    assert shlex.split(effect.command) == ["mtaq", "flush", "--id", text]
