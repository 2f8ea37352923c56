"""``exec:///path`` hooks: run a program, without a shell, with JSON on standard input.

Exit status 0 accepts, 77 (``EX_NOPERM``) rejects, 99 drops, and anything else is a failure. The program may add details
as JSON on standard output. The hook point is also passed as the first argument.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mtaq.config.hooks import ExecTarget
from mtaq.hooks.code import HOOK_POINTS, HookBackend, HookFailure, HookPoint, HookResponse, HookVerdict
from mtaq.hooks.json_text import compute_response_size_limit, decode_response, encode_request
from mtaq.hooks.process import HookProcess, ProgramResult
from mtaq.hooks.threads import HookThreadPool

VERDICTS: dict[int, HookVerdict] = {0: "accept", 77: "reject", 99: "drop"}


class ExecutableHook(HookBackend):
    """A hook that starts a program for each call."""

    def __init__(self, target: ExecTarget, *, pipeline: bool, threads: HookThreadPool) -> None:
        self.label = target.label
        self.points = frozenset(("pipeline",) if pipeline else HOOK_POINTS)
        self._path = target.path
        self._threads = threads

    async def call(self, point: HookPoint, data: Mapping[str, Any]) -> HookResponse:
        """Run the program. On cancellation, its whole process group is killed."""
        stdin = await encode_request(point, data)
        program = HookProcess((self._path, point), stdin, max_output_bytes=compute_response_size_limit(point, stdin))
        del stdin
        try:
            result = await self._threads.run(program.run, on_cancel=program.kill)
        except OSError as error:
            raise HookFailure(f"the program cannot be started: {error.strerror or error}") from error
        verdict = VERDICTS.get(result.status)
        if verdict is None:
            raise HookFailure(describe_exit_status(result.status), format_stderr(result))
        try:
            return HookResponse(verdict, await decode_response(result.stdout))
        except HookFailure as failure:
            raise HookFailure(str(failure), format_stderr(result)) from failure


def describe_exit_status(status: int) -> str:
    """Describe an exit status for the log."""
    return f"killed by signal {-status}" if status < 0 else f"exit status {status}"


def format_stderr(result: ProgramResult) -> str | None:
    """Return the program's standard error output, if any."""
    return result.stderr.decode("utf-8", "replace").strip() or None
