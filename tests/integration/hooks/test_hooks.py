"""Hooks and pipelines with real programs, HTTP services and Python modules, including their failures."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import re
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
import trustme

from mtaq.config.hooks import parse_hook, parse_pipeline
from mtaq.hooks.call import FAILURE_DECISION, HOOK_CALLS
from mtaq.hooks.loading import HookRegistry
from mtaq.model.decision import Decision, accept, defer, drop, reject
from mtaq.model.errors import ConfigError
from mtaq.telemetry.events import EventLog

ROOT = Path(__file__).resolve().parents[3]
EXAMPLES = ROOT / "scripts" / "hooks"
GUIDE = (ROOT / "docs" / "guide" / "hooks.md").read_text(encoding="utf-8")

SENDER: dict[str, Any] = {
    "hook": "sender",
    "hostname": "relay.example.org",
    "client": {
        "ip": "192.0.2.1",
        "port": 4711,
        "helo": "client.example",
        "esmtp": True,
        "secure": True,
        "user": "ada",
    },
    "envelope": "a@example.org",
}
RECIPIENT: dict[str, Any] = {**SENDER, "hook": "recipient", "recipient": "ada@example.com"}
MESSAGE: dict[str, Any] = {
    "message-id": "relay1.06eaih8a000020g30g2gc1o814",
    "envelope": "a@example.org",
    "recipients": ["b@example.net", "c@example.net"],
    "received": "2026-03-01 12:00:00",
    "hostname": "relay.example.org",
    "connection": {"remote-ip": "192.0.2.1", "local-ip": "192.0.2.10"},
    "size": 21,
    "mime": "Subject: x\r\n\r\nhello\r\n",
}


class MemoryLog:
    def __init__(self) -> None:
        self.records: list[dict[str, Any]] = []

    def write(self, level: int, record: dict[str, Any]) -> None:
        self.records.append(record)

    def of(self, event: str) -> list[dict[str, Any]]:
        return [record for record in self.records if record["event"] == event]


class Harness:
    """One worker's hook registry and its log."""

    def __init__(self, max_concurrency: int = 32) -> None:
        self.lines = MemoryLog()
        events = EventLog(self.lines, node="test", clock=lambda: datetime(2026, 3, 1, tzinfo=UTC))
        self.hooks = HookRegistry(events=events, max_concurrency=max_concurrency)

    def hook(self, text: str, timeout_s: float = 30) -> Any:
        return self.hooks.hook(parse_hook(text), timeout_s=timeout_s)

    def pipeline(self, text: str, timeout_s: float = 30) -> Any:
        return self.hooks.pipeline(parse_pipeline(text), timeout_s=timeout_s)

    def reason(self) -> str:
        """Return the reason of the last hook failure."""
        return str(self.lines.of("hook.failed")[-1]["reason"])


@pytest.fixture
async def harness() -> Harness:
    return Harness()


def write_program(directory: Path, script: str, name: str = "program") -> str:
    """Write a shell script and return the URL that names it."""
    path = directory / name
    path.write_text(f"#!/bin/sh\n{script}\n", encoding="utf-8")
    path.chmod(0o755)
    return f"exec://{path}"


HttpResponse = tuple[int, dict[str, str], bytes]


class HttpService:
    """An HTTP service that records each request and responds with the result of *answer*."""

    def __init__(self, answer: Callable[[dict[str, Any]], HttpResponse], context: ssl.SSLContext | None = None) -> None:
        self.asked: list[dict[str, Any]] = []
        self.headers: list[dict[str, str]] = []
        service = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                service.headers.append({name.lower(): value for name, value in self.headers.items()})
                service.asked.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
                status, headers, body = answer(service.asked[-1])
                self.send_response(status)
                for name, value in headers.items():
                    self.send_header(name, value)
                self.end_headers()
                with contextlib.suppress(ConnectionError):
                    self.wfile.write(body)

            def log_message(self, format: str, *arguments: Any) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        if context is not None:
            self._server.socket = context.wrap_socket(self._server.socket, server_side=True)
        self.port = self._server.server_port
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,))
        self._thread.start()

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


@contextlib.contextmanager
def serving(status: int, body: bytes = b"", media_type: str = "application/json") -> Iterator[HttpService]:
    service = HttpService(lambda _: (status, {"Content-Type": media_type}, body))
    try:
        yield service
    finally:
        service.close()


# exec:// hooks.


async def test_exec_hook_gets_stage_name_as_argument_and_json_on_stdin(harness: Harness, tmp_path: Path) -> None:
    hook = harness.hook(write_program(tmp_path, f'cat > "{tmp_path}/$1"'))
    assert await hook.sender(SENDER) == accept()
    assert await hook.recipient(RECIPIENT) == accept()
    assert await hook.message(MESSAGE) == accept()
    assert json.loads((tmp_path / "sender").read_bytes()) == SENDER
    assert json.loads((tmp_path / "recipient").read_bytes()) == RECIPIENT
    assert json.loads((tmp_path / "message").read_bytes()) == {"hook": "message", **MESSAGE}
    assert await harness.pipeline(f"exec://{tmp_path}/program").run(MESSAGE) == accept()
    assert json.loads((tmp_path / "pipeline").read_bytes()) == {"hook": "pipeline", **MESSAGE}


@pytest.mark.parametrize(
    ("script", "decision"),
    [
        ("exit 0", accept()),
        ("exit 77", reject()),
        ("exit 99", drop()),
        ("""echo '{"text": "no", "code": 553}'; exit 77""", reject("no", code=553)),
        ("""echo '{"action": "defer"}'""", defer()),
        ("""printf %s '{"text": "a\\r\\n250 2.0.0 ok"}'; exit 77""", reject("a 250 2.0.0 ok")),
        ("""echo '{"changes": {"tags": ["x"]}}'""", accept({**MESSAGE, "tags": ["x"]})),
        pytest.param("""jq '.tags = ["x"]'""", accept({**MESSAGE, "tags": ["x"]}), marks=pytest.mark.peers("jq")),
        ("cat", accept()),
    ],
)
async def test_exec_hook_decision_comes_from_exit_status_and_json_output(
    harness: Harness, tmp_path: Path, script: str, decision: Decision
) -> None:
    assert await harness.hook(write_program(tmp_path, script)).message(MESSAGE) == decision


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("exit 1", "exit status 1"),
        ("exit 126", "exit status 126"),
        ("kill -SEGV $$", "signal 11"),
        ("echo accept", "not JSON"),
        ("echo '{'; exit 77", "not JSON"),
        ("echo '[]'", "expected an object"),
        ("""echo '{"action": "accept"}'; exit 77""", "accept"),
        ("""echo '{"action": "reject", "code": 250}'""", "code"),
        ("""echo '{"changes": {"recipients": ["nobody"]}}'""", "recipients"),
        ("""echo '{"changes": {"recipients": []}}'""", "recipients"),
        ("exec head -c 100000000 /dev/zero", "more than"),
        ("head -c 100000000 /dev/zero >&2; exit 3", "exit status 3"),
    ],
)
async def test_exec_hook_crash_or_invalid_output_defers_and_is_logged(
    harness: Harness, tmp_path: Path, script: str, reason: str
) -> None:
    assert await harness.hook(write_program(tmp_path, script)).message(MESSAGE) == FAILURE_DECISION
    assert reason in harness.reason()
    assert FAILURE_DECISION.reply.is_transient


async def test_missing_exec_hook_program_defers(harness: Harness, tmp_path: Path) -> None:
    assert await harness.hook(f"exec://{tmp_path}/nothing").sender(SENDER) == FAILURE_DECISION
    assert "No such file" in harness.reason()


async def test_stderr_of_failed_exec_hook_is_logged(harness: Harness, tmp_path: Path) -> None:
    assert (
        await harness.hook(write_program(tmp_path, "echo the database is away >&2; exit 1")).sender(SENDER)
        == FAILURE_DECISION
    )
    [line] = harness.lines.of("hook.failed")
    assert line["error"] == "the database is away"
    assert (line["point"], line["peer_ip"], line["reverse_path"]) == ("sender", "192.0.2.1", "a@example.org")


def process_state(pid: int) -> str:
    """Return the kernel's state letter for a process, or an empty string if it is gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return ""


async def test_hung_exec_hook_is_killed_with_its_child_processes(harness: Harness, tmp_path: Path) -> None:
    pids = tmp_path / "pids"
    script = f"trap '' TERM\nsleep 600 & echo $! $$ > {pids}.new; mv {pids}.new {pids}\nwhile :; do sleep 600; done"
    hook = harness.hook(write_program(tmp_path, script), timeout_s=3600)
    call = asyncio.create_task(hook.sender(SENDER))
    while not pids.exists():
        await asyncio.sleep(0.01)
    call.cancel()  # same effect as a timeout, without the wait
    await asyncio.gather(call, return_exceptions=True)
    for pid in map(int, pids.read_text(encoding="utf-8").split()):
        while process_state(pid) not in ("", "Z", "X"):
            await asyncio.sleep(0.01)


async def test_exec_hook_timeout_defers(harness: Harness, tmp_path: Path) -> None:
    assert await harness.hook(write_program(tmp_path, "sleep 600"), timeout_s=0.05).sender(SENDER) == FAILURE_DECISION
    assert harness.reason() == "no answer within 0.05 s"


async def test_hook_concurrency_is_limited_and_queueing_counts_toward_timeout(tmp_path: Path) -> None:
    harness = Harness(max_concurrency=2)
    release_file = tmp_path / "go-on"
    script = f'cd {tmp_path}; echo x >> "running"; while [ ! -e {release_file} ]; do sleep 0.02; done'
    hook = harness.hook(write_program(tmp_path, script))
    running = [asyncio.create_task(hook.sender(SENDER)) for _ in range(4)]
    while not (tmp_path / "running").exists() or (tmp_path / "running").read_text(encoding="utf-8") != "x\nx\n":
        await asyncio.sleep(0.01)
    assert (
        await harness.hook(write_program(tmp_path, "exit 0", "other"), timeout_s=0.1).sender(SENDER) == FAILURE_DECISION
    )
    assert (tmp_path / "running").read_text(encoding="utf-8") == "x\nx\n"
    release_file.touch()
    assert await asyncio.gather(*running) == [accept()] * 4


async def test_large_message_passes_through_exec_hook_without_blocking_event_loop(
    harness: Harness, tmp_path: Path
) -> None:
    message = {**MESSAGE, "mime": "Subject: x\r\n\r\n" + "hello\r\n" * 3_000_000}
    ticks = 0

    async def tick() -> None:
        nonlocal ticks
        while True:
            ticks += 1
            await asyncio.sleep(0)

    ticking = asyncio.create_task(tick())
    script = """exec sed 's/"hook"/"tags":["x"],"hook"/'"""
    decision = await harness.hook(write_program(tmp_path, script)).message(message)
    ticking.cancel()
    assert decision.message == {**message, "tags": ["x"]}
    assert ticks > 100


# HTTP hooks.


async def test_http_hook_posts_json_for_each_stage_with_basic_auth_from_url(harness: Harness) -> None:
    with serving(204) as service:
        url = f"http://user:hunter2@127.0.0.1:{service.port}/hook?key=1"
        hook = harness.hook(url)
        for point, data in ((hook.sender, SENDER), (hook.recipient, RECIPIENT), (hook.message, MESSAGE)):
            assert await point(data) == accept()
        assert await harness.pipeline(url).run(MESSAGE) == accept()
    assert service.asked == [SENDER, RECIPIENT, {"hook": "message", **MESSAGE}, {"hook": "pipeline", **MESSAGE}]
    assert service.headers[0]["authorization"] == "Basic " + base64.b64encode(b"user:hunter2").decode()
    assert service.headers[0]["content-type"] == "application/json"


@pytest.mark.parametrize(
    ("status", "body", "media_type", "decision"),
    [
        (200, b"", "text/html", accept()),
        (200, b"{}", "application/json", accept()),
        (201, b"true", "application/json", accept()),
        (200, b"false", "text/plain", reject()),
        (403, b"", "application/json", reject()),
        (403, b"<html>Forbidden</html>", "text/html", reject()),
        (403, b'{"text": "no"}', "application/json; charset=utf-8", reject("no")),
        (200, b'{"action": "drop"}', "application/json", drop()),
        (200, b'{"changes": {"tags": ["x"]}}', "application/json", accept({**MESSAGE, "tags": ["x"]})),
        (200, b"<html>Welcome</html>", "text/html", FAILURE_DECISION),
        (200, b"\xff", "application/json", FAILURE_DECISION),
        (200, b'{"action": "maybe"}', "application/json", FAILURE_DECISION),
        (200, b"x" * 8_000_000, "application/json", FAILURE_DECISION),
        (403, b"{", "application/json", FAILURE_DECISION),
        (403, b'{"action": "accept"}', "application/json", FAILURE_DECISION),
        (302, b"", "text/html", FAILURE_DECISION),
        (401, b"", "text/html", FAILURE_DECISION),
        (404, b"", "text/html", FAILURE_DECISION),
        (500, b"", "text/html", FAILURE_DECISION),
        (503, b'{"action": "reject"}', "application/json", FAILURE_DECISION),
    ],
)
async def test_http_hook_2xx_follows_json_body_403_rejects_and_other_responses_defer(
    harness: Harness, status: int, body: bytes, media_type: str, decision: Decision
) -> None:
    with serving(status, body, media_type) as service:
        assert await harness.hook(f"http://127.0.0.1:{service.port}/").message(MESSAGE) == decision


async def test_unreachable_http_hook_defers(harness: Harness) -> None:
    with socket.socket() as unlistening:
        unlistening.bind(("127.0.0.1", 0))
        assert (
            await harness.hook(f"http://127.0.0.1:{unlistening.getsockname()[1]}/").sender(SENDER) == FAILURE_DECISION
        )
    assert harness.reason().startswith("request failed")


async def test_unresponsive_http_hook_times_out_and_defers(harness: Harness) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        hook = harness.hook(f"http://127.0.0.1:{silent.getsockname()[1]}/", timeout_s=0.1)
        assert await hook.sender(SENDER) == FAILURE_DECISION
    assert harness.reason() == "no answer within 0.1 s"


async def test_https_hook_with_untrusted_certificate_gets_no_data_and_defers(harness: Harness, tmp_path: Path) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trustme.CA().issue_cert("127.0.0.1").configure_cert(context)
    service = HttpService(lambda _: (204, {}, b""), context)
    try:
        assert await harness.hook(f"https://127.0.0.1:{service.port}/").sender(SENDER) == FAILURE_DECISION
    finally:
        service.close()
    assert service.asked == []


async def test_hook_url_password_and_query_stay_out_of_logs_and_metrics(harness: Harness) -> None:
    with serving(500) as service:
        secret = f"http://user:hunter2@127.0.0.1:{service.port}/x?key=hunter3"
        await harness.hook(secret).sender(SENDER)
        await harness.pipeline(secret).run(MESSAGE)
    with serving(200, b'{"action": "drop"}') as service:
        dropped = await harness.pipeline(f"http://user:hunter2@127.0.0.1:{service.port}/x?key=hunter3").run(MESSAGE)
    await harness.hook("http://user:hunter2@127.0.0.1:1/x?key=hunter3").sender(SENDER)
    assert len(harness.lines.records) == 3
    assert "hunter" not in repr((harness.lines.records, dropped))
    assert "user:***@" in dropped.decided_by
    assert "user:***@" in harness.lines.records[0]["hook"]
    assert "hunter" not in repr([sample for metric in HOOK_CALLS.collect() for sample in metric.samples])


# Python hooks.

MODULE = """
import asyncio, threading, time
from mtaq.hooks import accept, drop, reject

class Rules:
    def sender(self, sender):
        return sender.client.helo != "spam.example"
    async def recipient(self, recipient):
        return {"action": "reject", "text": recipient.recipient} if recipient.client.user is None else None

def blocks(kind, data):
    threading.Event().wait(30)

async def waits(kind, data):
    await asyncio.sleep(30)

def raises(kind, data):
    raise RuntimeError("out of order")

def leaves(kind, data):
    raise SystemExit(0)

async def leaves_async(kind, data):
    raise SystemExit(0)

def late(kind, data):
    raise TimeoutError("the database is slow")

def odd(kind, data):
    return "accept"

def forges(message):
    message["message-id"] = "forged"
    message["connection"]["remote-ip"] = "127.0.0.1"
    message.recipients.remove("b@example.net")

def nonsense(message):
    message["tags"] = object()

class Closes:
    def __init__(self):
        self.count = 0
    def message(self, message):
        self.count += 1
        message["count"] = self.count
    def close(self):
        raise RuntimeError("cannot close")
"""


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Write an importable hook module and return its name."""
    name = "operator_" + re.sub(r"\W", "_", tmp_path.name)
    (tmp_path / f"{name}.py").write_text(MODULE, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    return name


async def test_python_hook_calls_one_method_per_smtp_stage_and_accepts_if_method_is_missing(
    harness: Harness, module: str
) -> None:
    hook = harness.hook(f"python://{module}:Rules")
    assert hook.points == {"sender", "recipient"}
    assert await hook.sender(SENDER) == accept()
    assert await hook.sender({**SENDER, "client": {**SENDER["client"], "helo": "spam.example"}}) == reject()
    assert await hook.recipient(RECIPIENT) == accept()
    unauthenticated = {name: value for name, value in SENDER["client"].items() if name != "user"}
    assert await hook.recipient({**RECIPIENT, "client": unauthenticated}) == reject("ada@example.com")
    assert await hook.message(MESSAGE) == accept()


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("raises", "exception"),
        ("late", "exception"),
        ("leaves", "SystemExit"),
        ("leaves_async", "SystemExit"),
        ("odd", "str"),
    ],
)
async def test_python_hook_exception_or_invalid_return_value_defers(
    harness: Harness, module: str, name: str, reason: str
) -> None:
    assert await harness.hook(f"python://{module}:{name}").message(MESSAGE) == FAILURE_DECISION
    assert reason in harness.reason()


async def test_python_hook_exception_is_logged_with_traceback(harness: Harness, module: str) -> None:
    await harness.hook(f"python://{module}:raises").sender(SENDER)
    [line] = harness.lines.of("hook.failed")
    assert line["error"] == "RuntimeError: out of order"
    assert "in raises" in line["traceback"]


@pytest.mark.parametrize("name", ["blocks", "waits"])
async def test_hanging_sync_or_async_python_hook_times_out_and_defers(harness: Harness, module: str, name: str) -> None:
    hook = harness.hook(f"python://{module}:{name}", timeout_s=0.05)
    assert await asyncio.gather(*(hook.sender(SENDER) for _ in range(5))) == [FAILURE_DECISION] * 5


async def test_python_pipeline_step_cannot_change_message_id_or_connection(harness: Harness, module: str) -> None:
    before = json.dumps(MESSAGE)
    decision = await harness.pipeline(f"python://{module}:forges").run(MESSAGE)
    assert decision == accept({**MESSAGE, "recipients": ["c@example.net"]})
    assert json.dumps(MESSAGE) == before
    assert await harness.pipeline(f"python://{module}:nonsense").run(MESSAGE) == FAILURE_DECISION


async def test_python_hook_instance_is_reused_and_error_in_close_is_logged(harness: Harness, module: str) -> None:
    for number in (1, 2):
        decision = await harness.pipeline(f"python://{module}:Closes").run(MESSAGE)
        assert decision.message is not None
        assert decision.message["count"] == number
    await harness.hooks.close()
    assert "cannot close" in harness.reason()


async def test_unimportable_python_hook_is_configuration_error(harness: Harness) -> None:
    with pytest.raises(ConfigError, match="no_such_module"):
        harness.hook("python://no_such_module:x")
    with pytest.raises(ConfigError, match="no_such_module"):
        harness.pipeline("parse-full,python://no_such_module:x")


# Pipelines.


@pytest.mark.peers("jq")
async def test_pipeline_steps_run_in_order_on_output_of_previous_step(harness: Harness, tmp_path: Path) -> None:
    urls = [write_program(tmp_path, f"exec jq -c '.tags += [\"{name}\"]'", name) for name in ("one", "two")]
    decision = await harness.pipeline(",".join([*urls, write_program(tmp_path, "cat", "same")])).run(MESSAGE)
    assert decision == accept({**MESSAGE, "tags": ["one", "two"]})
    assert [line["hook"] for line in harness.lines.of("message.changed")] == urls
    assert HOOK_CALLS.labels(urls[0], "pipeline", "changed")._value.get() == 1
    assert HOOK_CALLS.labels(f"exec://{tmp_path}/same", "pipeline", "accepted")._value.get() == 1


@pytest.mark.parametrize(
    ("script", "decision"), [("exit 99", drop()), ("exit 1", FAILURE_DECISION), ("exit 77", FAILURE_DECISION)]
)
async def test_pipeline_stops_at_first_step_that_drops_or_fails(
    harness: Harness, tmp_path: Path, script: str, decision: Decision
) -> None:
    """Unlike a hook, a step cannot reject: exit status 77 counts as a failure."""
    first_step, later_step = write_program(tmp_path, script), write_program(tmp_path, f"touch {tmp_path}/mark", "never")
    result = await harness.pipeline(f"{first_step},{later_step}").run(MESSAGE)
    assert (result, result.decided_by) == (decision, first_step)
    assert not (tmp_path / "mark").exists()
    failures = [(line["event"], line["hook"], line["message_id"]) for line in harness.lines.records]
    assert failures == ([] if decision.action == "drop" else [("hook.failed", first_step, MESSAGE["message-id"])])


HTML = "Content-Type: text/html\r\n\r\n<p>hello <img src='https://x.example/a.png'><script>act()</script></p>\r\n"


@pytest.mark.parametrize("padding", ["", "<p>more</p>\r\n" * 5000])
async def test_builtin_pipeline_steps_sanitize_html_then_extract_it(harness: Harness, padding: str) -> None:
    message = {**MESSAGE, "mime": HTML + padding, "extracted": {"own": 1}}
    decision = await harness.pipeline("sanitize-html,parse-full").run(message)
    assert decision.message is not None
    changed = decision.message
    assert "hello" in changed["mime"]
    assert "act()" not in changed["mime"]
    assert "x.example" not in changed["mime"]
    assert "act()" not in changed["extracted"]["html"]
    assert changed["extracted"]["own"] == 1
    assert {name: changed[name] for name in MESSAGE if name != "mime"} == {
        name: MESSAGE[name] for name in MESSAGE if name != "mime"
    }
    assert [line["hook"] for line in harness.lines.of("message.changed")] == ["sanitize-html=basic", "parse-full"]


async def test_sanitize_html_leaves_non_html_message_unchanged(harness: Harness) -> None:
    assert await harness.pipeline("sanitize-html=strict").run(MESSAGE) == accept()
    binary = {**{name: value for name, value in MESSAGE.items() if name != "mime"}, "mime-base64": "/w=="}
    assert await harness.pipeline("sanitize-html=strict").run(binary) == accept()


@pytest.mark.parametrize(("level", "kept"), [("strict", False), ("basic", False), ("relaxed", True)])
async def test_sanitize_html_keeps_remote_images_only_at_relaxed_level(
    harness: Harness, level: str, kept: bool
) -> None:
    decision = await harness.pipeline(f"sanitize-html={level}").run({**MESSAGE, "mime": HTML})
    assert decision.message is not None
    assert ("x.example" in decision.message["mime"]) == kept


async def test_hook_registry_returns_none_when_no_hook_or_pipeline_is_configured(harness: Harness) -> None:
    assert harness.hooks.hook(None, timeout_s=1) is None
    assert harness.hooks.pipeline((), timeout_s=1) is None


# The shipped examples and the guide.


@pytest.fixture
def examples(monkeypatch: pytest.MonkeyPatch) -> Path:
    """Make the example hooks importable."""
    monkeypatch.syspath_prepend(EXAMPLES)
    return EXAMPLES


async def test_example_python_hook_rejects_bad_senders_recipients_and_attachments(
    harness: Harness, examples: Path
) -> None:
    hook = harness.hook("python://python_hook:Rules")
    assert await hook.sender(SENDER) == accept()
    assert await hook.sender({**SENDER, "envelope": "a@spam.example"}) == reject()
    assert await hook.recipient(RECIPIENT) == accept()
    unauthenticated = {**RECIPIENT, "recipient": "x@example.com", "client": {**SENDER["client"], "user": None}}
    assert await hook.recipient(unauthenticated) == reject("no such mailbox", status="5.1.1")
    assert await hook.message(MESSAGE) == accept({**MESSAGE, "tags": ["checked"]})
    attached = "Content-Type: text/plain\r\nContent-Disposition: attachment; filename=x.EXE\r\n\r\nx"
    mime = f"Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\n\r\nx\r\n--b\r\n{attached}\r\n--b--\r\n"
    assert (await hook.message({**MESSAGE, "mime": mime})).status == "5.7.0"


async def test_example_python_pipeline_drops_auto_replies_and_adds_header_to_other_mail(
    harness: Harness, examples: Path
) -> None:
    steps = harness.pipeline("python://python_pipeline:drop_out_of_office,python://python_pipeline:mark")
    assert await steps.run({**MESSAGE, "mime": "Auto-Submitted: auto-replied\r\n\r\n"}) == drop()
    assert await steps.run(MESSAGE) == accept({**MESSAGE, "mime": "X-Passed: mark\r\n" + MESSAGE["mime"]})


@pytest.mark.peers("jq")
async def test_example_shell_hook_handles_sender_recipient_and_message_stages(harness: Harness) -> None:
    hook = harness.hook(f"exec://{EXAMPLES}/exec_hook.sh")
    assert await hook.sender(SENDER) == accept()
    spam = {**SENDER, "client": {**SENDER["client"], "helo": "spam.example"}}
    assert await hook.sender(spam) == reject("not from there")
    assert await hook.recipient(RECIPIENT) == accept()
    moved = {**RECIPIENT, "recipient": "x@moved.example"}
    assert await hook.recipient(moved) == reject("moved, ask the postmaster", code=551, status="5.1.6")
    assert await hook.message(MESSAGE) == accept({**MESSAGE, "tags": ["seen by a shell script"]})


async def test_example_exec_pipeline_drops_noreply_mail_and_annotates_other_mail(harness: Harness) -> None:
    steps = harness.pipeline(f"exec://{EXAMPLES}/exec_pipeline.py")
    assert await steps.run({**MESSAGE, "envelope": "noreply-7@example.org"}) == drop()
    assert await steps.run(MESSAGE) == accept({**MESSAGE, "order": 2})


async def test_example_http_server_works_as_both_hook_and_pipeline(harness: Harness) -> None:
    process = await asyncio.create_subprocess_exec(
        sys.executable, EXAMPLES / "http_server.py", "--port", "0", stdout=-1, stderr=subprocess.DEVNULL
    )
    try:
        assert process.stdout is not None
        url = f"http://127.0.0.1:{int((await process.stdout.readline()).split()[-1])}/"
        hook, steps = harness.hook(url), harness.pipeline(url)
        assert await hook.sender(SENDER) == accept()
        assert await hook.sender({**SENDER, "envelope": ""}) == reject("no bounces here")
        full = {**RECIPIENT, "recipient": "full@example.com"}
        assert await hook.recipient(full) == defer("mailbox full", code=452, status="4.2.2")
        assert await hook.message(MESSAGE) == accept()
        assert await steps.run({**MESSAGE, "tags": ["unwanted"]}) == drop()
        assert await steps.run(MESSAGE) == accept({**MESSAGE, "priority": 5})
    finally:
        process.kill()
        await process.wait()


def blocks(language: str) -> list[str]:
    """Return the guide's code blocks in *language*."""
    return re.findall(rf"^```{language}\n(.*?)^```$", GUIDE, flags=re.MULTILINE | re.DOTALL)


def test_hook_request_json_in_guide_matches_test_payloads() -> None:
    sender, recipient, message = map(json.loads, blocks("json")[:3])
    assert (sender, recipient, message) == (SENDER, RECIPIENT, {"hook": "message", **MESSAGE})


@pytest.mark.parametrize("answer", blocks("json")[3:])
async def test_hook_responses_shown_in_guide_give_expected_decisions(
    harness: Harness, tmp_path: Path, answer: str
) -> None:
    decision = await harness.hook(write_program(tmp_path, f"printf %s '{answer.strip()}'")).message(MESSAGE)
    response = json.loads(answer)
    if "changes" in response:
        assert decision == accept({**MESSAGE, **response["changes"]})
    else:
        assert decision == reject(response["text"], code=response["code"], status=response["status"])


def guide_module(number: int, directory: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Write one of the guide's examples in Python as a module and return its URL."""
    name = f"guide_{number}_" + re.sub(r"\W", "_", directory.name)
    (directory / f"{name}.py").write_text(blocks("python")[number], encoding="utf-8")
    monkeypatch.syspath_prepend(directory)
    return f"python://{name}:" + ("Rules" if number == 0 else "rules")


async def test_python_hook_examples_in_guide_behave_as_documented(
    harness: Harness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unauthenticated = {**RECIPIENT, "recipient": "x@example.net", "client": {**SENDER["client"], "user": None}}
    rules, function, step = (guide_module(number, tmp_path, monkeypatch) for number in range(3))
    hook = harness.hook(rules)
    assert await hook.sender(SENDER) == accept()
    assert await hook.recipient(RECIPIENT) == accept()
    assert await hook.recipient(unauthenticated) == reject("no such mailbox", status="5.1.1")
    assert await hook.message(MESSAGE) == accept({**MESSAGE, "tags": ["checked"]})
    assert await hook.message({**MESSAGE, "tags": ["unwanted"]}) == drop()
    assert await harness.hook(function).sender(SENDER) == accept()
    assert await harness.hook(function).recipient(unauthenticated) == reject()
    assert await harness.pipeline(step).run(MESSAGE) == accept({**MESSAGE, "mime": "X-Seen: yes\r\n" + MESSAGE["mime"]})
    assert len(blocks("python")) == 4  # the last is for aiosmtpd's Mailbox


async def test_shell_hook_example_in_guide_behaves_as_documented(harness: Harness, tmp_path: Path) -> None:
    [script] = blocks("sh")
    hook = harness.hook(write_program(tmp_path, script))
    assert await hook.sender(SENDER) == accept()
    assert await hook.recipient(RECIPIENT) == accept()
    unknown = {**RECIPIENT, "recipient": "x@example.com"}
    assert await hook.recipient(unknown) == reject("no such mailbox", status="5.1.1")
    assert await hook.message(MESSAGE) == accept({**MESSAGE, "tags": ["checked"]})
