"""``exec:///path`` hooks: run a program, without a shell, with JSON on standard input.

Exit status 0 accepts, 77 (``EX_NOPERM``) rejects, 99 drops, and anything else is a failure. The program may add details
as JSON on standard output. The hook point is also passed as the first argument.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mtaq.config.hooks import Executable
from mtaq.hooks.code import HOOK_POINTS, HookCode, HookFailure, Point, Said, Verdict
from mtaq.hooks.json_text import decoded, encoded, longest_answer
from mtaq.hooks.process import Ended, Program
from mtaq.hooks.threads import Threads

VERDICTS: dict[int, Verdict] = {0: "accept", 77: "reject", 99: "drop"}


class ExecutableHook(HookCode):
    """A hook that starts a program for each call."""

    def __init__(self, target: Executable, *, pipeline: bool, threads: Threads) -> None:
        self.label = target.label
        self.points = frozenset(("pipeline",) if pipeline else HOOK_POINTS)
        self._path = target.path
        self._threads = threads

    async def ask(self, point: Point, data: Mapping[str, Any]) -> Said:
        """Run the program. On cancellation, its whole process group is killed."""
        given = await encoded(point, data)
        program = Program((self._path, point), given, max_output_bytes=longest_answer(point, given))
        del given
        try:
            ended = await self._threads.run(program.run, on_cancel=program.kill)
        except OSError as error:
            raise HookFailure(f"the program cannot be started: {error.strerror or error}") from error
        verdict = VERDICTS.get(ended.status)
        if verdict is None:
            raise HookFailure(how_it_ended(ended.status), detail_of(ended))
        try:
            return Said(verdict, await decoded(ended.output))
        except HookFailure as failure:
            raise HookFailure(str(failure), detail_of(ended)) from failure


def how_it_ended(status: int) -> str:
    """Describe an exit status for the log."""
    return f"killed by signal {-status}" if status < 0 else f"exit status {status}"


def detail_of(ended: Ended) -> str | None:
    """Return the program's standard error output, if any."""
    return ended.errors.decode("utf-8", "replace").strip() or None
