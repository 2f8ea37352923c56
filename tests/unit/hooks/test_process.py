"""Running an external hook program."""

from __future__ import annotations

import contextlib
import os
import signal
import threading
import time
from pathlib import Path

import pytest

from mtaq.hooks.code import HookFailure
from mtaq.hooks.process import ENVIRONMENT, HookProcess, ProgramResult


def program(directory: Path, script: str) -> str:
    """Write a shell script and return its path."""
    path = directory / "program"
    path.write_text(f"#!/bin/sh\n{script}\n", encoding="utf-8")
    path.chmod(0o755)
    return str(path)


def wait_gone(pid: int) -> None:
    """Wait until the process is dead. An orphan may stay a zombie until PID 1 reaps it."""
    while True:
        try:
            state = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()[0]
        except (FileNotFoundError, ProcessLookupError):
            return
        if state in "ZX":
            return
        time.sleep(0.01)


def run(
    directory: Path, script: str, stdin_data: bytes = b"", *, arguments: tuple[str, ...] = (), limit: int = 1000
) -> ProgramResult:
    return HookProcess((program(directory, script), *arguments), stdin_data, max_output_bytes=limit).run()


def test_passes_stdin_and_returns_output_and_exit_status(tmp_path):
    stdin_data = bytes(range(256)) * 2000
    assert run(tmp_path, "cat; echo bad >&2; exit 77", stdin_data, limit=len(stdin_data)) == ProgramResult(
        77, stdin_data, b"bad\n"
    )


def test_program_need_not_read_stdin(tmp_path):
    assert run(tmp_path, "exit 0", b"x" * 1_000_000) == ProgramResult(0, b"", b"")


def test_program_gets_arguments_clean_environment_and_no_inherited_files(tmp_path):
    reader, writer = os.pipe()
    os.set_inheritable(reader, True)
    result = run(tmp_path, 'echo "$1"; pwd; env -0 | tr "\\0" "\\n" | sort; ls /proc/self/fd', arguments=("message",))
    os.close(reader)
    os.close(writer)
    lines = result.stdout.decode().splitlines()
    assert lines[:2] == ["message", "/"]
    assert {line for line in lines if "=" in line} - {"PWD=/", "OLDPWD=/", "SHLVL=0", "_=/usr/bin/env"} == {
        f"{name}={value}" for name, value in ENVIRONMENT.items()
    }
    assert [line for line in lines if line.isdigit()] == ["0", "1", "2", "3"]  # 3 belongs to ls


def test_arguments_are_not_interpreted_by_a_shell(tmp_path):
    assert run(tmp_path, 'echo "$1"', arguments=("$(id); `id` | id",)).stdout == b"$(id); `id` | id\n"


def test_excessive_stdout_stops_the_program(tmp_path):
    with pytest.raises(HookFailure, match="1000 bytes"):
        run(tmp_path, "exec head -c 100000000 /dev/zero")


def test_excessive_stderr_is_truncated(tmp_path):
    result = run(tmp_path, "head -c 1000000 /dev/zero | tr '\\0' 'e' >&2; echo done")
    assert result == ProgramResult(0, b"done\n", b"e" * 500)


def test_child_writing_to_stderr_does_not_block_completion(tmp_path):
    assert run(tmp_path, "yes >&2 & echo done").stdout == b"done\n"


@pytest.mark.parametrize("script", ["kill -KILL $$", "exec 1>&- 2>&-; kill -KILL $$"])
def test_death_by_signal_is_a_negative_status(tmp_path, script):
    assert run(tmp_path, script).status == -signal.SIGKILL


def test_children_are_killed_when_program_exits(tmp_path):
    result = run(tmp_path, "sleep 600 & echo $!; sleep 600 >/dev/null 2>&1 & echo $!")
    assert result.status == 0
    for child in result.stdout.split():
        wait_gone(int(child))


def test_kill_terminates_children_that_ignore_signals(tmp_path):
    fifo = tmp_path / "started"
    os.mkfifo(fifo)
    script = f"trap '' TERM HUP INT\nsh -c 'sleep 600 & echo $! $$ > {fifo}; wait'"
    running = HookProcess((program(tmp_path, script),), b"", max_output_bytes=1000)
    result: list[ProgramResult] = []

    def run_it() -> None:
        with contextlib.suppress(HookFailure):  # killed before its start was recorded
            result.append(running.run())

    thread = threading.Thread(target=run_it)
    thread.start()
    children = fifo.read_text().split()
    running.kill()
    thread.join()
    assert all(end.status == -signal.SIGKILL for end in result)
    for child in children:
        wait_gone(int(child))
    running.kill()  # a second kill is harmless


def test_hook_program_killed_before_start_never_runs(tmp_path):
    mark = tmp_path / "mark"
    running = HookProcess((program(tmp_path, f"sleep 1; touch {mark}"),), b"", max_output_bytes=1000)
    running.kill()
    with pytest.raises(HookFailure):
        running.run()
    assert not mark.exists()


@pytest.mark.parametrize("mode", [0o755, 0o644])
def test_non_executable_file_raises_os_error(tmp_path, mode):
    path = tmp_path / "text"
    path.write_text("no program\n", encoding="utf-8")
    path.chmod(mode)
    with pytest.raises(OSError, match="text"):
        HookProcess((str(path),), b"", max_output_bytes=1000).run()


def test_no_file_descriptors_leak(tmp_path):
    before = os.listdir("/proc/self/fd")
    run(tmp_path, "echo x")
    with pytest.raises(HookFailure):
        run(tmp_path, "exec yes")
    with pytest.raises(OSError, match="nothing"):
        HookProcess((str(tmp_path / "nothing"),), b"", max_output_bytes=1).run()
    assert len(os.listdir("/proc/self/fd")) == len(before)
