"""memfd and pidfd support, with and without the functions in `os`."""

import os
import select
import subprocess
import sys

import pytest

from mtaq.net.descriptors import create_memfd, open_pidfd


@pytest.fixture(params=["all that Linux has", "an older system"], autouse=True)
def built_for(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Conda's Python has neither function."""
    if request.param == "an older system":
        for name in ("memfd_create", "pidfd_open"):
            monkeypatch.delattr(os, name, raising=False)


def test_memfd_can_be_passed_to_a_child_but_is_not_inherited() -> None:
    with create_memfd("given") as file:
        file.write(b"hello")
        file.seek(0)
        assert not os.get_inheritable(file.fileno())
        assert os.readlink(f"/proc/self/fd/{file.fileno()}").startswith("/memfd:given")
        assert subprocess.run(["cat"], stdin=file, capture_output=True).stdout == b"hello"


def is_readable(descriptor: int, timeout_s: float) -> bool:
    poller = select.poll()  # select() fails for descriptors above 1023
    poller.register(descriptor, select.POLLIN)
    return bool(poller.poll(timeout_s * 1000))


def test_pidfd_becomes_readable_on_exit_without_reaping() -> None:
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        descriptor = open_pidfd(process.pid)
        try:
            assert not is_readable(descriptor, 0)
            process.kill()
            assert is_readable(descriptor, 60)
            assert process.wait() < 0
        finally:
            os.close(descriptor)


def test_pidfd_of_missing_process_raises() -> None:
    with subprocess.Popen(["true"]) as process:
        process.wait()
    with pytest.raises(ProcessLookupError):
        open_pidfd(process.pid)
