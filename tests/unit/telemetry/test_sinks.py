"""Log sinks and their failure modes."""

from __future__ import annotations

import json
import os
import pty
import syslog
from contextlib import suppress

import pytest

from mtaq.telemetry.event_types import ERROR, INFO
from mtaq.telemetry.events import DescriptorSink, FileSink, SyslogSink, format_json_line, open_sink

pytestmark = pytest.mark.compiled


class Clock:
    """A manually advanced clock."""

    now = 0.0

    def __call__(self) -> float:
        return self.now


def lines(path) -> list[int]:
    """Return the ``n`` field of each line in a log."""
    return [json.loads(line)["n"] for line in path.read_text().splitlines()]


def test_file_sink_appends_without_buffering(tmp_path):
    path = tmp_path / "mtaq.log"
    path.write_text('{"n":0}\n')
    sink = open_sink([str(path)])
    sink.write(INFO, {"n": 1})
    assert lines(path) == [0, 1]


def test_new_log_file_is_not_world_accessible(tmp_path):
    open_sink([str(tmp_path / "mtaq.log")])
    assert (tmp_path / "mtaq.log").stat().st_mode & 0o007 == 0


@pytest.mark.parametrize("rotate", ["move", "remove"])
def test_rotated_file_is_reopened_within_a_second(tmp_path, rotate):
    path, old, clock = tmp_path / "mtaq.log", tmp_path / "mtaq.log.1", Clock()
    sink = FileSink(str(path), format_json_line, clock)
    sink.write(INFO, {"n": 1})
    if rotate == "move":
        path.rename(old)
    else:
        os.link(path, old)
        path.unlink()
    clock.now = 0.9
    sink.write(INFO, {"n": 2})
    clock.now = 1.0
    sink.write(INFO, {"n": 3})
    assert lines(old) == [1, 2]
    assert lines(path) == [3]


def test_rotation_is_checked_at_most_once_per_second(tmp_path, monkeypatch):
    stat_calls = []
    clock = Clock()
    sink = FileSink(str(tmp_path / "mtaq.log"), format_json_line, clock)
    real = os.stat
    monkeypatch.setattr(os, "stat", lambda path: stat_calls.append(path) or real(path))
    for tenth in range(30):
        clock.now = tenth / 10
        sink.write(INFO, {"n": 1})
    assert len(stat_calls) == 2


def test_old_file_is_kept_if_new_one_cannot_be_created(tmp_path):
    directory, clock = tmp_path / "log", Clock()
    directory.mkdir()
    sink = FileSink(str(directory / "mtaq.log"), format_json_line, clock)
    directory.rename(tmp_path / "moved")
    clock.now = 2.0
    sink.write(INFO, {"n": 1})
    assert lines(tmp_path / "moved" / "mtaq.log") == [1]
    assert sink.dropped == 0


def test_unopenable_log_file_raises_at_startup(tmp_path):
    with pytest.raises(OSError, match="No such file"):
        open_sink([str(tmp_path / "none" / "mtaq.log")])


def test_broken_pipe_drops_lines_without_raising():
    reading, writing = os.pipe()
    sink = DescriptorSink(writing, format_json_line)
    os.close(reading)
    sink.write(INFO, {"n": 1})
    assert sink.dropped == 1
    os.close(writing)
    sink.write(INFO, {"n": 2})
    assert sink.dropped == 2


def test_partial_write_does_not_corrupt_next_line():
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    sink = DescriptorSink(writing, format_json_line)
    sink.write(INFO, {"n": 1, "error": "x" * 1_000_000})
    assert sink.dropped == 1
    os.set_blocking(reading, False)
    with suppress(BlockingIOError):
        while os.read(reading, 65536):
            pass
    sink.write(INFO, {"n": 2})
    sink.write(INFO, {"n": 3})
    os.close(writing)
    assert os.read(reading, 65536) == b'\n{"n":2}\n{"n":3}\n'
    os.close(reading)


def test_every_destination_gets_every_line(tmp_path):
    sink = open_sink([str(tmp_path / "a"), str(tmp_path / "b")])
    sink.write(INFO, {"n": 1})
    assert lines(tmp_path / "a") == lines(tmp_path / "b") == [1]


def test_empty_destination_list_discards_lines(capfd):
    open_sink([]).write(INFO, {"n": 1})
    assert capfd.readouterr() == ("", "")


def test_logs_to_stdout_and_stderr(capfd):
    open_sink(["stdout", "stderr"]).write(INFO, {"n": 1})
    assert capfd.readouterr() == ('{"n":1}\n', '{"n":1}\n')


@pytest.mark.parametrize(("log_format", "readable"), [("auto", True), ("json", False), ("console", True)])
@pytest.mark.plain
def test_auto_format_is_human_readable_on_a_terminal(monkeypatch, log_format, readable):
    master, terminal = pty.openpty()
    monkeypatch.setattr("mtaq.telemetry.events._STANDARD_STREAMS", {"stderr": terminal})
    open_sink(["stderr"], log_format=log_format).write(INFO, {"at": "now", "event": "bug"})
    output = os.read(master, 1000)
    assert output.startswith(b"now" if readable else b"{")
    os.close(master)
    os.close(terminal)


def test_console_format_can_be_used_for_files(tmp_path):
    open_sink([str(tmp_path / "log")], log_format="console").write(INFO, {"at": "now", "event": "bug"})
    assert (tmp_path / "log").read_text().startswith("now")


def test_syslog_gets_line_and_priority(monkeypatch):
    logged = []
    monkeypatch.setattr(syslog, "syslog", lambda priority, text: logged.append((priority, text)))
    sink = SyslogSink(format_json_line)
    sink.write(ERROR, {"n": 1})
    assert logged == [(syslog.LOG_ERR, '{"n":1}')]
    sink.write(99, {"n": 1})
    assert sink.dropped == 1
