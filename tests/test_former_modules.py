"""Users copy the examples and the scripts in the guides, so those of every release must keep working."""

from __future__ import annotations

import ast
import asyncio
import importlib
import os
import re
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import orjson
import pytest

from mtaq.model.queue_message import INBOX_TYPE, RESULT_TYPE, QueueMessage, QueueSpec
from tests.support.guide import blocks
from tests.support.instance import RELEASES, ROOT
from tests.support.queues import Inbox
from tests.support.script_queues import mail, script_queues
from tests.support.waiting import MAX_WAIT_S

pytestmark = pytest.mark.compiled


def git(*arguments):
    done = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True)
    if done.returncode:
        pytest.skip("needs the git history")
    return done.stdout


@pytest.mark.peers("git")
@pytest.mark.parametrize("release", RELEASES)
def test_imports_in_released_examples_still_work(release):
    paths = git("ls-tree", "-r", "--name-only", release, "mtaq/examples", "scripts/hooks", "docker").split()
    imports = {
        ast.unparse(node)
        for path in paths
        if path.endswith(".py")
        for node in ast.walk(ast.parse(git("show", f"{release}:{path}")))
        if isinstance(node, ast.ImportFrom) and node.module.startswith("mtaq.")
    }
    assert imports
    for statement in imports:
        exec(statement, {})


def list_retired_scripts():
    """Return the complete scripts in released guides that today's guides, which have their own tests, lack."""
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    current = {block for page in pages for block in blocks(page.read_text("utf-8"), "python")}
    released = [
        block
        for release in RELEASES[2:]
        for path in git("ls-tree", "-r", "--name-only", release, "README.md", "docs/guide").split()
        for block in blocks(git("show", f"{release}:{path}"), "python")
    ]
    released += [git("show", f"{release}:docker/consumer.py") for release in RELEASES[2:]]
    return [block for block in dict.fromkeys(released) if block not in current and "\nfrom mtaq" in f"\n{block}"]


class AcceptingHandler(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(204)
        self.end_headers()


@pytest.fixture
def web_application():
    """The host and port of a server that accepts every POST request."""
    with ThreadingHTTPServer(("127.0.0.1", 0), AcceptingHandler) as server:
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


async def run_retired_script(source, directory):
    """Give the script one message to consume, and check that it publishes or prints something and exits cleanly."""
    address = f"embedded://{directory}"
    async with script_queues(address) as queues, asyncio.timeout(MAX_WAIT_S):
        broker, outbox = queues.broker, Inbox(ack=True)
        await broker.declare([QueueSpec(name="outbox", ladder=True)])
        broker.consume("outbox", prefetch=10, on_message=outbox)
        attempt = {"attempt": 1, "time": "2026-03-01 12:00:00", "state": "message", "result": "accepted", "code": 250}
        result = QueueMessage(body=orjson.dumps(mail(1, results=[attempt])), type=RESULT_TYPE)
        message = QueueMessage(body=orjson.dumps(mail(1, recipient="info@example.org")), type=INBOX_TYPE)
        for queue in re.findall(r'queues\.(?:consume|results)\("(\w+)"', source):
            await broker.declare([QueueSpec(name=queue)])
            await broker.publish(queue, result if queue == "results" else message, timeout_s=MAX_WAIT_S)
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", source, env=os.environ | {"MTAQ_RABBITMQ_ADDRESS": address},
            stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        )  # fmt: skip
        try:
            if '"outbox"' not in source:
                assert re.search(b"delivered 250|srv.1: posted", await process.stdout.readline()), source
            elif not re.search(r"delay=\d", source):
                assert orjson.loads((await outbox.wait(1))[0].body)["recipient"], source
            if "stop_on_signals" in source:
                process.terminate()
            _, errors = await process.communicate()
            assert (process.returncode, errors) == (0, b""), source
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()


@pytest.mark.peers("git")
async def test_scripts_in_released_guides_still_run(tmp_path, web_application):
    scripts = list_retired_scripts()
    assert scripts
    for number, source in enumerate(scripts):
        if "with connect(" in source:
            await run_retired_script(source.replace("127.0.0.1:8000", web_application), tmp_path / str(number))
        else:
            exec(source, namespace := {})
            [test] = [value for name, value in namespace.items() if name.startswith("test_")]
            await asyncio.to_thread(test)


def test_former_module_shares_the_classes_of_the_current_one():
    current = importlib.import_module("mtaq.protocols.mime.body")
    assert importlib.import_module("mtaq.mime.describe").Attachment is current.Attachment


@pytest.mark.parametrize("name", ["mtaq.mime.missing", "mtaq.missing"])
def test_other_missing_modules_raise_the_usual_error(name):
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module(name)
