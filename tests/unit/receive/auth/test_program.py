"""The backend that runs an external program to authenticate users."""

from __future__ import annotations

import asyncio
import contextlib
import os
from pathlib import Path

import pytest

from mtaq.model.login import AuthVerdict
from mtaq.receive.auth.authenticator import Authenticator
from mtaq.receive.auth.program import ProgramBackend
from tests.support.waiting import MAX_WAIT_S

ACCEPTED, REFUSED = AuthVerdict.ACCEPTED, AuthVerdict.REFUSED

IP = "192.0.2.1"


def program(directory: Path, script: str) -> ProgramBackend:
    """Return a backend that runs a shell script."""
    path = directory / "login"
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
    return ProgramBackend(str(path))


async def test_program_gets_credentials_on_stdin_and_a_clean_environment(tmp_path):
    backend = program(tmp_path, f"cat > {tmp_path}/input; env | sort > {tmp_path}/environment; pwd > {tmp_path}/folder")
    assert await backend.check("ada $(x) ü", 'se"cret; rm', IP) is ACCEPTED
    assert (tmp_path / "input").read_text() == 'ada $(x) ü\nse"cret; rm\n'
    assert (tmp_path / "folder").read_text() == "/\n"
    environment = dict(line.split("=", 1) for line in (tmp_path / "environment").read_text().splitlines())
    assert environment.keys() <= {"MTAQ_USER", "MTAQ_CLIENT_IP", "PATH", "LANG", "PWD", "OLDPWD", "SHLVL", "_"}
    assert (environment["MTAQ_USER"], environment["MTAQ_CLIENT_IP"]) == ("ada $(x) ü", IP)


async def test_program_inherits_no_file_descriptors(tmp_path):
    with open(tmp_path / "open", "w") as file:
        os.set_inheritable(file.fileno(), True)
        backend = program(tmp_path, f"ls -l /proc/self/fd > {tmp_path}/fds; echo noise; echo noise >&2")
        assert await backend.check("ada", "secret", IP) is ACCEPTED
    assert str(tmp_path / "open") not in (tmp_path / "fds").read_text()


async def test_concurrent_programs_do_not_inherit_each_others_stdin(tmp_path):
    backend = program(
        tmp_path,
        f"mkdir {tmp_path}/$MTAQ_USER; until [ -d {tmp_path}/a ] && [ -d {tmp_path}/b ]; do sleep 0.01; done; "
        f"ls /proc/self/fd > {tmp_path}/$MTAQ_USER/fds",
    )
    async with asyncio.timeout(MAX_WAIT_S):
        await asyncio.gather(*(backend.check(user, "secret", IP) for user in "ab"))
    for user in "ab":
        assert (tmp_path / user / "fds").read_text().split() == ["0", "1", "2", "3"]  # 3 belongs to ls


async def test_program_cancelled_during_startup_is_killed(tmp_path):
    backend = program(tmp_path, "sleep 600; exit 0")
    for _ in range(5):
        task = asyncio.create_task(backend.check("ada", "secret", IP))
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
    await asyncio.get_running_loop().shutdown_default_executor()  # wait for pending process starts
    async with asyncio.timeout(MAX_WAIT_S):
        while is_running(str(tmp_path)):
            await asyncio.sleep(0.01)


def is_running(path: str) -> bool:
    """Return whether any process has *path* in its arguments."""
    for arguments in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            if path.encode() in arguments.read_bytes():
                return True
    return False


@pytest.mark.parametrize(("status", "verdict"), [(0, ACCEPTED), (1, REFUSED), (125, REFUSED)])
async def test_exit_status_0_accepts_and_1_to_125_rejects(tmp_path, status, verdict):
    assert await program(tmp_path, f"exit {status}").check("ada", "secret", IP) is verdict


@pytest.mark.parametrize("script", ["exit 126", "exit 127", "exit 255", "kill -9 $$", "kill -15 $$", "no-such-command"])
async def test_other_exit_status_or_signal_raises_os_error(tmp_path, script):
    with pytest.raises(OSError, match="exited with status"):
        await program(tmp_path, script).check("ada", "secret", IP)


async def test_missing_or_non_executable_program_raises(tmp_path):
    backend = program(tmp_path, "exit 0")
    (tmp_path / "login").chmod(0o644)
    with pytest.raises(PermissionError):
        await backend.check("ada", "secret", IP)
    with pytest.raises(FileNotFoundError):
        await ProgramBackend(f"{tmp_path}/absent").check("ada", "secret", IP)


async def test_program_need_not_read_stdin(tmp_path):
    assert await program(tmp_path, "exec <&-; exit 0").check("ada", "x" * 1024, IP) is ACCEPTED


async def test_cancelled_program_is_killed_with_its_children(tmp_path):
    backend = program(tmp_path, f"sleep 600 & echo $! > {tmp_path}/new; mv {tmp_path}/new {tmp_path}/child; wait")
    task = asyncio.create_task(backend.check("ada", "secret", IP))
    async with asyncio.timeout(MAX_WAIT_S):
        while not (tmp_path / "child").exists():
            await asyncio.sleep(0.01)
        task.cancel()
        await asyncio.wait([task])
        while is_alive(int((tmp_path / "child").read_text())):
            await asyncio.sleep(0.01)
    assert task.cancelled()


def is_alive(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


async def test_concurrent_logins_respect_process_limit(tmp_path):
    backend = program(
        tmp_path,
        f'read user; read password; n=$(mktemp {tmp_path}/running.XXXXXX); ls {tmp_path}/running.* | wc -l >> '
        f'{tmp_path}/counts; rm $n; [ "$user" = "$password" ]',
    )  # fmt: skip
    backend.max_concurrency = 4
    authenticator = Authenticator([backend], clock=lambda: 0.0, on_unavailable=lambda *_: None)
    logins = [(f"user{n}", f"user{n}" if n % 2 else "x") for n in range(16)]
    verdicts = await asyncio.gather(*(authenticator.check(*login, client_ip=IP) for login in logins))
    assert [verdict is ACCEPTED for verdict in verdicts] == [user == password for user, password in logins]
    assert max(map(int, (tmp_path / "counts").read_text().split())) <= 4
